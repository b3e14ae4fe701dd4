package importer

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

const (
	pollInterval      = 100 * time.Millisecond // for the source's revision during cutover
	idleTime          = time.Second            // without a write, after which the source counts as idle
	maxPendingChanges = 10_000
)

// errBehind means that the source compacted revisions before the importer saw
// them.
var errBehind = errors.New("the source has compacted revisions that were not copied yet")

// follow applies the source's changes after revision at to the members, until
// the user cuts over and the source is idle. It returns the last revision.
func (j *job) follow(ctx context.Context, at int64) (int64, error) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	watcher := wire.Watcher(j.source)
	defer func() { _ = watcher.Close() }()
	watch := watchSince(ctx, watcher, at)
	poll := time.NewTicker(pollInterval)
	defer poll.Stop()
	var seen int64
	var since time.Time
	cut := j.CutOver
	for {
		select {
		case resp, open := <-watch:
			if !open {
				return at, errors.Join(errors.New("the source's watch has ended"), ctx.Err())
			}
			reached, err := j.applyResponses(ctx, resp, watch)
			if err != nil {
				return at, err
			}
			at = max(at, reached)
		case <-cut:
			cut = nil
			j.printf("cutting over: stop writing to the source; waiting until it is idle")
		case <-poll.C:
			if cut != nil {
				continue
			}
			now, err := revisionOf(ctx, j.source)
			if err != nil {
				return at, err
			}
			if now != seen {
				seen, since = now, time.Now()
			}
			if at >= now && time.Since(since) >= idleTime {
				return at, nil
			}
			if err := watcher.RequestProgress(ctx); err != nil {
				return at, fmt.Errorf("asking the source's watch for its progress: %w", err)
			}
		}
	}
}

// watchSince watches all of the source's changes after since.
func watchSince(ctx context.Context, source clientv3.Watcher, since int64) clientv3.WatchChan {
	return source.Watch(ctx, format.FirstUserKey, clientv3.WithFromKey(), clientv3.WithRev(since+1), clientv3.WithPrevKV(), clientv3.WithProgressNotify())
}

// applyResponses applies resp and any responses queued behind it. It returns
// the revision up to which the members are complete.
func (j *job) applyResponses(ctx context.Context, resp clientv3.WatchResponse, watch clientv3.WatchChan) (reached int64, err error) {
	todo := map[string]change{}
	for {
		if err := watchError(resp); err != nil {
			return 0, err
		}
		for _, e := range resp.Events {
			reached = e.Kv.ModRevision
			collect(todo, e)
		}
		if resp.IsProgressNotify() {
			reached = max(reached, resp.Header.Revision)
		}
		if len(todo) < maxPendingChanges {
			select {
			case next, open := <-watch:
				if resp = next; open {
					continue
				}
			default:
			}
		}
		break
	}
	changes := func(yield func(change, error) bool) {
		for _, c := range todo {
			if !yield(c, nil) {
				return
			}
		}
	}
	j.progress.Add(int64(len(todo)))
	return reached, j.target.apply(ctx, changes)
}

// watchError returns the error that ended a watch, if any.
func watchError(resp clientv3.WatchResponse) error {
	switch err := resp.Err(); {
	case errors.Is(err, rpctypes.ErrCompacted):
		return errBehind
	case err != nil:
		return fmt.Errorf("following the source: %w", err)
	}
	return nil
}

// collect records the change that e makes to its key, replacing any earlier
// one.
func collect(todo map[string]change, e *clientv3.Event) {
	c, again := todo[string(e.Kv.Key)]
	if !again {
		c = change{key: e.Kv.Key, exists: !e.IsCreate(), lease: e.PrevKv.GetLease()}
	}
	if c.now = e.Kv; e.Type == clientv3.EventTypeDelete {
		c.now = nil
	}
	todo[string(e.Kv.Key)] = c
}

// revisionOf returns the current revision of an etcd.
func revisionOf(ctx context.Context, cli *clientv3.Client) (int64, error) {
	resp, err := cli.Get(ctx, format.FirstUserKey, clientv3.WithKeysOnly())
	if err != nil {
		return 0, fmt.Errorf("reading the source's revision: %w", err)
	}
	return resp.Header.Revision, nil
}
