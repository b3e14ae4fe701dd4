package importer

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

const (
	pollInterval      = 100 * time.Millisecond // for the source's revision during cutover
	idleTime          = time.Second            // without a write, after which the source counts as idle
	maxPendingChanges = 10_000
)

// follow applies the source's changes after revision at to the members, until
// the user has cut over and the source is idle. It returns the source's
// revision, but does not prove that the members match it: a watch can lag or
// omit events, and some versions of etcd report progress ahead of events.
func (j *job) follow(ctx context.Context, at int64) (int64, error) {
	watch, stop := j.watchSince(ctx, at)
	defer stop()
	j.progress = cli.NewProgress(j.Out, "changes followed", 0)
	defer j.progress.Done()
	poll := time.NewTicker(pollInterval)
	defer poll.Stop()
	cut := j.CutOver
	if j.cutting {
		cut = nil
	}
	var seen int64                // the source's revision
	var written, active time.Time // when it last changed, and when the last event was applied
	for {
		select {
		case resp, open := <-watch:
			if !open {
				return 0, errors.Join(errors.New("the source's watch has ended"), ctx.Err())
			}
			reached, err := j.applyResponses(ctx, resp, watch)
			if err != nil {
				return 0, err
			}
			if reached > at {
				at, active = reached, time.Now()
			}
		case <-cut:
			cut, j.cutting = nil, true
			j.printf("cutting over: stop writing to the source; waiting until it is idle")
		case <-poll.C:
			if !j.cutting {
				continue
			}
			now, err := j.revision(ctx)
			if err != nil {
				return 0, err
			}
			if now != seen {
				seen, written = now, time.Now()
			}
			// If the source is a meta cluster, its last revision may have no event.
			if time.Since(written) >= idleTime && (at >= now || time.Since(active) >= idleTime) {
				return now, nil
			}
		}
	}
}

// watchSince watches all of the source's changes after since, until the caller
// calls stop.
func (j *job) watchSince(ctx context.Context, since int64) (watch clientv3.WatchChan, stop func()) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	watcher := wire.Watcher(j.etcd)
	watch = watcher.Watch(ctx, format.FirstUserKey, clientv3.WithFromKey(), clientv3.WithRev(since+1),
		clientv3.WithPrevKV())
	return watch, func() {
		cancel()
		_ = watcher.Close()
	}
}

// applyResponses applies resp and any responses queued behind it. It returns
// the revision of the last event, or 0.
func (j *job) applyResponses(
	ctx context.Context, resp clientv3.WatchResponse, watch clientv3.WatchChan,
) (reached int64, err error) {
	todo := map[string]change{}
	for {
		if err := resp.Err(); err != nil {
			return 0, fmt.Errorf("following the source: %w", err)
		}
		for _, e := range resp.Events {
			reached = e.Kv.ModRevision
			collect(todo, e)
		}
		if len(todo) < maxPendingChanges {
			select {
			case next, open := <-watch:
				resp = next
				if open {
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

// collect records the change that e makes to its key, replacing any earlier
// one.
func collect(todo map[string]change, e *clientv3.Event) {
	c, again := todo[string(e.Kv.Key)]
	if !again {
		c = change{key: e.Kv.Key, exists: !e.IsCreate(), lease: e.PrevKv.GetLease()}
	}
	c.now = e.Kv
	if e.Type == clientv3.EventTypeDelete {
		c.now = nil
	}
	todo[string(e.Kv.Key)] = c
}
