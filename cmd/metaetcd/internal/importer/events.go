package importer

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/format"
)

// This file watches the sources, and turns their events into changes of the members.

const (
	// queuedResponses is how many responses may wait to be applied together.
	queuedResponses   = 1024
	maxPendingChanges = 10_000
)

// watchSince watches all of a source's changes after since, until the caller calls stop.
// That includes reserved keys, so that every revision of a plain etcd has an event.
func (s *source) watchSince(ctx context.Context, since int64) (watch clientv3.WatchChan, stop func()) {
	ctx, stop = context.WithCancel(ctx)
	return s.etcd.Watch(ctx, "\x00", clientv3.WithFromKey(), clientv3.WithRev(since+1), clientv3.WithPrevKV()), stop
}

// response is what the watch of a source, by index, has delivered.
type response struct {
	source int
	events []*clientv3.Event
	err    error
}

// watchSince is source.watchSince for all sources. The end of a watch is an error.
func (all *sources) watchSince(ctx context.Context, since position) (_ <-chan response, stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	responses := make(chan response, queuedResponses)
	var watching sync.WaitGroup
	for i, revision := range since {
		watching.Go(func() {
			watch, stop := all.list[i].watchSince(ctx, revision)
			defer stop()
			for open := true; open; {
				var resp clientv3.WatchResponse
				resp, open = <-watch
				r := response{i, resp.Events, resp.Err()}
				if !open {
					r.err = errors.Join(errors.New("its watch has ended"), ctx.Err())
				}
				select {
				case responses <- r:
				case <-ctx.Done():
					return
				}
			}
		})
	}
	return responses, func() {
		cancel()
		watching.Wait()
	}
}

// apply applies resp and any responses queued behind it.
func (f *follower) apply(ctx context.Context, resp response) error {
	todo := map[string]change{}
	for more := true; more; {
		if err := f.collect(ctx, resp, todo); err != nil {
			return err
		}
		if more = len(todo) < maxPendingChanges && len(f.responses) > 0; more {
			resp = <-f.responses
		}
	}
	if f.sources.leases.isOutdated() {
		return errRenumbered
	}
	changes := func(yield func(change, error) bool) {
		for _, c := range todo {
			f.leases.reattach(c.lease, c.now.GetLease())
			if !yield(c, nil) {
				return
			}
		}
	}
	f.progress.Add(int64(len(todo)))
	return f.target.apply(ctx, changes)
}

// collect adds the changes in resp to todo, and advances f.at to its last event.
func (f *follower) collect(ctx context.Context, resp response, todo map[string]change) error {
	s := f.sources.list[resp.source]
	if resp.err != nil {
		return fmt.Errorf("following %v: %w", s, resp.err)
	}
	ended := endedLeases{}
	written := false
	for _, e := range resp.events {
		at := &f.at[resp.source]
		if e.Kv.ModRevision != *at && e.Kv.ModRevision != *at+1 {
			f.noteGap(resp.source)
		}
		*at = max(*at, e.Kv.ModRevision)
		supplied, err := s.changes(e)
		if err != nil {
			return err
		}
		if !supplied {
			f.omitted += userKeysAdded(e)
			continue
		}
		if f.cutting && !written {
			expired, err := ended.explains(ctx, s, e)
			if err != nil {
				return err
			}
			written = !expired
		}
		record(todo, e, func(id int64) int64 { return f.sources.leases.of(resp.source, id) })
	}
	if written {
		f.written = time.Now()
	}
	return nil
}

// userKeysAdded returns by how much an event changes the number of keys that are not reserved.
func userKeysAdded(e *clientv3.Event) int64 {
	switch {
	case isReserved(e.Kv.Key):
		return 0
	case e.IsCreate():
		return 1
	case e.Type == clientv3.EventTypeDelete:
		return -1
	}
	return 0
}

func isReserved(key []byte) bool { return string(key) < format.FirstUserKey }

// changes is supplies for an event. Any key may be deleted. Reserved keys are left to
// checkReserved.
func (s *source) changes(e *clientv3.Event) (bool, error) {
	if isReserved(e.Kv.Key) {
		return false, nil
	}
	supplied, err := s.supplies(e.Kv.Key)
	if e.Type == clientv3.EventTypeDelete {
		err = nil
	}
	return supplied, err
}

// record notes the change that e makes to its key, replacing any earlier
// one. leaseID converts the source's lease IDs.
func record(todo map[string]change, e *clientv3.Event, leaseID func(int64) int64) {
	c, again := todo[string(e.Kv.Key)]
	if !again {
		c = change{key: e.Kv.Key, exists: !e.IsCreate(), lease: leaseID(e.PrevKv.GetLease())}
	}
	c.now = nil
	if e.Type == clientv3.EventTypePut {
		c.now, e.Kv.Lease = e.Kv, leaseID(e.Kv.Lease)
	}
	todo[string(e.Kv.Key)] = c
}
