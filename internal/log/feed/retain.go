package feed

import (
	"container/list"
	"context"
	"math"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

const (
	// retainLinger is how long the streams keep watching the ranges of a released Retention. A
	// transaction that tries again to take a busy lock then need not wait for new watchers.
	retainLinger = time.Second
	// maxRetainedRanges limits the watchers that one Retention opens on a member.
	maxRetainedRanges = 8
)

// Retention keeps the changes of some ranges in the log, with their values and previous
// values, even after a compaction. It does not lift the log's limit on memory.
type Retention struct {
	f *Feed
	// followed holds, by member, the ranges that the member's stream watches for this Retention.
	followed [][]keyspace.Range
	floor    *list.Element
}

// Retain makes the streams deliver the events of the keys, and keeps the log from dropping events
// because of later compactions. The streams may need time for that; see Retention.Wait. The caller
// must call Release.
func (f *Feed) Retain(keys keyspace.Set) *Retention {
	r := &Retention{f: f, followed: make([][]keyspace.Range, len(f.streams)), floor: f.floors.add(&f.cfg.Feeds.Compacted)}
	for _, k := range keys.Ranges() {
		for _, m := range f.cfg.Ring.MembersOf(k.Key, k.End) {
			r.followed[m] = append(r.followed[m], k)
		}
	}
	for m, ranges := range r.followed {
		if len(ranges) > maxRetainedRanges {
			r.followed[m] = keyspace.SetOf(ranges...).Coarsen(1).Ranges()
		}
		if len(ranges) > 0 {
			f.streams[m].wantSoon(r.followed[m])
		}
	}
	return r
}

// Ready reports whether Wait would return at once.
func (r *Retention) Ready() bool { return r.pending() == nil }

// Wait waits until the streams deliver the events of the retained keys. The log then keeps those
// events for every stamp that is allocated after Wait returns. Wait returns the feed's error if the
// feed ends.
func (r *Retention) Wait(ctx context.Context) error {
	for changed := r.pending(); changed != nil; changed = r.pending() {
		select {
		case <-changed:
		case <-r.f.Done():
			return r.f.Err()
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// pending returns nil if the Retention need not wait for any stream. Otherwise it returns a channel
// that is closed when the first such stream may have become ready.
func (r *Retention) pending() <-chan struct{} {
	for m, ranges := range r.followed {
		if len(ranges) == 0 {
			continue
		}
		if changed := r.f.streams[m].pending(ranges); changed != nil {
			return changed
		}
	}
	return nil
}

// Release ends the Retention.
func (r *Retention) Release() {
	r.f.floors.remove(r.floor)
	r.f.Forget()
	time.AfterFunc(retainLinger, func() {
		for m, ranges := range r.followed {
			for _, k := range ranges {
				r.f.streams[m].leave(mergedlog.Interest{Keys: k})
			}
		}
	})
}

// wantSoon makes the stream deliver the events of the ranges, like stream.want, for a caller that
// will wait until it does. Only a progress notification may show that the new watchers are synced,
// so wantSoon requests one along with the watchers, which saves a round trip.
func (s *stream) wantSoon(ranges []keyspace.Range) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, k := range ranges {
		s.scope.Want(mergedlog.Interest{Keys: k})
	}
	actions := s.scope.Actions()
	actions.RequestProgress = actions.RequestProgress || len(actions.Open) > 0
	s.perform(actions)
}

// pending returns nil if the stream delivers all events of the given ranges, which must have been
// passed to wantSoon. Otherwise it returns a channel that is closed when that may have changed. It
// also returns nil if the server has rejected a watcher on this stream, because waiting would not
// help.
func (s *stream) pending(ranges []keyspace.Range) <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, k := range ranges {
		if _, covered := s.scope.Covered(mergedlog.Interest{Keys: k}); !covered && s.rejection == nil {
			return s.changed.Receive()
		}
	}
	return nil
}

// floors lists the compacted revision at the start of each Retention, oldest first. The log
// ignores compactions above the first of these revisions.
type floors struct {
	mu   sync.Mutex
	revs list.List // The list's values have the type int64.
}

func (fs *floors) add(compacted *Compacted) *list.Element {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	return fs.revs.PushBack(compacted.Load())
}

func (fs *floors) remove(e *list.Element) {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	fs.revs.Remove(e)
}

func (fs *floors) lowest() int64 {
	fs.mu.Lock()
	defer fs.mu.Unlock()
	if fs.revs.Len() == 0 {
		return math.MaxInt64
	}
	return fs.revs.Front().Value.(int64)
}
