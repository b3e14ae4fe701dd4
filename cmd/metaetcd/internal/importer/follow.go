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
	lookEvery    = 100 * time.Millisecond // at the source's revision, when it is to be left
	atRest       = time.Second            // without a new revision: nobody writes to the source any more
	eventsAtOnce = 10_000
)

// errBehind says that the source has compacted what was to be followed.
var errBehind = errors.New("the source has compacted revisions that were not copied yet")

// follow keeps the members as the source is, from a revision on, until the caller cuts over and the source has come to rest. It returns the
// revision at which it did.
func (j *job) follow(ctx context.Context, at int64) (int64, error) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	watcher := wire.Watcher(j.source)
	defer func() { _ = watcher.Close() }()
	watch := watchSince(ctx, watcher, at)
	look := time.NewTicker(lookEvery)
	defer look.Stop()
	var seen int64
	var since time.Time
	cut := j.CutOver
	for {
		select {
		case resp, open := <-watch:
			if !open {
				return at, errors.Join(errors.New("the source's watch has ended"), ctx.Err())
			}
			reached, err := j.take(ctx, resp, watch)
			if err != nil {
				return at, err
			}
			at = max(at, reached)
		case <-cut:
			cut = nil
			j.say("cutting over: the source must not be written to any more; waiting until it is at rest")
		case <-look.C:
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
			if at >= now && time.Since(since) >= atRest {
				return at, nil
			}
			if err := watcher.RequestProgress(ctx); err != nil {
				return at, fmt.Errorf("asking the source's watch for its progress: %w", err)
			}
		}
	}
}

// watchSince shows what has changed at the source since a revision.
func watchSince(ctx context.Context, source clientv3.Watcher, since int64) clientv3.WatchChan {
	return source.Watch(ctx, format.FirstUserKey, clientv3.WithFromKey(), clientv3.WithRev(since+1), clientv3.WithPrevKV(), clientv3.WithProgressNotify())
}

// take applies a response and those that wait behind it, and returns the revision up to which the members have everything.
func (j *job) take(ctx context.Context, resp clientv3.WatchResponse, watch clientv3.WatchChan) (reached int64, err error) {
	todo := map[string]change{}
	for {
		if err := failure(resp); err != nil {
			return 0, err
		}
		for _, e := range resp.Events {
			reached = e.Kv.ModRevision
			collect(todo, e)
		}
		if resp.IsProgressNotify() {
			reached = max(reached, resp.Header.Revision)
		}
		if len(todo) < eventsAtOnce {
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

// failure is the error that a watch has ended with, if it has.
func failure(resp clientv3.WatchResponse) error {
	switch err := resp.Err(); {
	case errors.Is(err, rpctypes.ErrCompacted):
		return errBehind
	case err != nil:
		return fmt.Errorf("following the source: %w", err)
	}
	return nil
}

// collect notes what an event makes of its key, in place of what earlier ones made of it.
func collect(todo map[string]change, e *clientv3.Event) {
	c, again := todo[string(e.Kv.Key)]
	if !again {
		c = change{key: e.Kv.Key, there: !e.IsCreate(), lease: e.PrevKv.GetLease()}
	}
	if c.now = e.Kv; e.Type == clientv3.EventTypeDelete {
		c.now = nil
	}
	todo[string(e.Kv.Key)] = c
}

// revisionOf returns the present revision of an etcd.
func revisionOf(ctx context.Context, cli *clientv3.Client) (int64, error) {
	resp, err := cli.Get(ctx, format.FirstUserKey, clientv3.WithKeysOnly())
	if err != nil {
		return 0, fmt.Errorf("reading the source's revision: %w", err)
	}
	return resp.Header.Revision, nil
}
