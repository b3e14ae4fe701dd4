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
	// retainLinger is how long the streams keep following the ranges of a released
	// Retention, so that the next attempt to take a busy lock need not wait for them.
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

// Retain starts a Retention. The caller must release it.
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

// Wait waits until the Retention applies to every stamp that is allocated from then on.
// It returns the feed's error if the feed ends.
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

// pending returns the result of stream.pending for the first stream that is not ready.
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

// wantSoon is like want, for a caller that will wait until the ranges are covered. It sends
// the progress request along with the new watchers, which saves a round trip.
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

// pending returns nil if the stream covers all of the given ranges, which must be wanted.
// Otherwise it returns a channel that is closed when the coverage may have changed. It also
// returns nil if the server has rejected a watcher on this stream, because waiting would not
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
