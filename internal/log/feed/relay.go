package feed

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/pkg/v3/notify"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/watch"
)

// relay is the source of a watch hub. It reads one feed, and continues with that
// of the next version of the topology, so that no watch ends at a switch. The
// revisions between the two logs count as evicted: the hub replays them from the
// members.
//
// A relay ends with any feed that ends for another reason.
type relay struct {
	hub *watch.Hub
	leg atomic.Pointer[leg]

	attached *notify.Notifier
	once     sync.Once
	done     chan struct{}
	err      error // set before done is closed

	mu       sync.Mutex
	followed map[string]*followedRange // by Range.String
}

// leg is the feed that a relay reads.
type leg struct {
	source
	before int64 // the closed revision of the earlier feeds
}

type followedRange struct {
	keys keyspace.Range
	refs int
}

// newRelay starts a hub on an open feed.
func newRelay(f *Feed) *relay {
	r := &relay{attached: notify.NewNotifier(), done: make(chan struct{}), followed: map[string]*followedRange{}}
	r.leg.Store(&leg{source: source{f}})
	r.hub = watch.New(r, watch.Options{ProgressInterval: f.cfg.ProgressInterval, Logger: f.cfg.Logger, Leaders: r})
	return r
}

// attach continues with an open feed of a later version.
func (r *relay) attach(f *Feed) {
	r.mu.Lock()
	// The previous log may still advance, but not into the new version.
	next := &leg{source{f}, max(r.Closed(), f.cfg.Period.First)}
	for _, x := range r.followed {
		for range x.refs {
			next.Follow(x.keys)
		}
	}
	r.leg.Store(next)
	r.mu.Unlock()
	r.attached.Notify()
	r.hub.Reroute()
}

// end ends the hub with err.
func (r *relay) end(err error) {
	r.once.Do(func() {
		r.err = err
		close(r.done)
	})
}

// feedEnded ends the hub if it reads f, unless a later version will follow. It
// reports an overrun as a compaction, as etcd would.
func (r *relay) feedEnded(f *Feed) {
	switch err := f.Err(); {
	case r.leg.Load().f != f || f.superseded():
	case errors.Is(err, mergedlog.ErrOverrun):
		r.end(&watch.CompactedError{Rev: r.Compacted()})
	default:
		r.end(err)
	}
}

func (r *relay) Done() <-chan struct{} { return r.done }

func (r *relay) Err() error {
	select {
	case <-r.done:
		return r.err
	default:
		return nil
	}
}

func (r *relay) Closed() int64 {
	l := r.leg.Load()
	return max(l.f.Log.Closed(), l.before)
}

// Moved never fires for a log that has ended. The relay then ends, or wakes the
// hub when the next feed is attached.
func (r *relay) Moved() <-chan struct{} {
	if f := r.leg.Load().f; !f.Ended() {
		return f.Log.Moved()
	}
	return nil
}

func (r *relay) Since(from int64, maxEvents int) ([]*mergedlog.Event, int64, error) {
	l := r.leg.Load()
	if from <= l.before {
		return nil, from, mergedlog.ErrEvicted
	}
	evs, next, err := l.f.Log.Since(from, maxEvents)
	return evs, next, onlyEvicted(err)
}

func (r *relay) SinceOn(members []int, from int64, maxEvents int) ([]*mergedlog.Event, int64, error) {
	l := r.leg.Load()
	indexes, ok := l.indexes(members)
	switch {
	case from <= l.before:
		return nil, from, mergedlog.ErrEvicted
	case !ok:
		return nil, from, nil
	}
	evs, next, err := l.f.Log.SinceFor(indexes, anyKey, anyKey, from, maxEvents)
	return evs, next, onlyEvicted(err)
}

// onlyEvicted hides the error of a log that has ended, which only Err reports.
func onlyEvicted(err error) error {
	if errors.Is(err, mergedlog.ErrEvicted) {
		return err
	}
	return nil
}

func (r *relay) ClosedOn(members []int) int64 {
	l := r.leg.Load()
	indexes, _ := l.indexes(members) // without any, the result is W
	return max(l.f.Log.ClosedFor(indexes, anyKey, anyKey), l.before)
}

func (r *relay) Floor() int64 {
	l := r.leg.Load()
	if l.before == 0 {
		return l.f.Log.Floor()
	}
	return max(l.f.Log.Floor(), l.before+1)
}

func (r *relay) ReplayTo() int64 {
	l := r.leg.Load()
	return max(l.f.Log.ReplayTo(), l.before)
}

func (r *relay) Follow(keys keyspace.Range) {
	r.mu.Lock()
	defer r.mu.Unlock()
	name := keys.String()
	if r.followed[name] == nil {
		r.followed[name] = &followedRange{keys: keys}
	}
	r.followed[name].refs++
	r.leg.Load().Follow(keys)
}

func (r *relay) Leave(keys keyspace.Range) {
	r.mu.Lock()
	defer r.mu.Unlock()
	name := keys.String()
	if r.followed[name].refs--; r.followed[name].refs == 0 {
		delete(r.followed, name)
	}
	r.leg.Load().Leave(keys)
}

// Replay continues on the next feed if the topology changes meanwhile.
func (r *relay) Replay(ctx context.Context, keys keyspace.Set, from, to int64, fn func(evs []*mergedlog.Event) error) error {
	for {
		attached, l := r.attached.Receive(), r.leg.Load()
		err := l.Replay(ctx, keys, from, to, func(evs []*mergedlog.Event) error {
			if len(evs) > 0 {
				from = evs[0].Rev + 1
			}
			return fn(evs)
		})
		if err == nil || !l.f.superseded() {
			return err
		}
		select {
		case <-attached:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// ReplayKey leaves the key to Replay if the topology changes meanwhile.
func (r *relay) ReplayKey(ctx context.Context, key []byte, from, to int64, fn func(evs []*mergedlog.Event) error) (bool, error) {
	l := r.leg.Load()
	ok, err := l.ReplayKey(ctx, key, from, to, fn)
	if err != nil && l.f.superseded() {
		return false, nil
	}
	return ok, err
}

func (r *relay) MembersOf(keys keyspace.Range) []int { return r.leg.Load().MembersOf(keys) }

func (r *relay) Covered(ctx context.Context, keys keyspace.Range) int64 {
	return r.leg.Load().Covered(ctx, keys)
}

// Stuck also returns true while there is no W, because the feed was opened in
// degraded mode.
func (r *relay) Stuck() bool {
	f := r.leg.Load().f
	return f.Log.Closed() == 0 || f.Fencer.Uneven()
}

func (r *relay) feeds() *Current { return r.leg.Load().f.cfg.Feeds }

func (r *relay) Compacted() int64 { return r.feeds().Compacted.Load() }

func (r *relay) Returned() int64 { return max(r.feeds().Known(), r.Closed()) }

func (r *relay) RecordReturned(rev int64) { r.feeds().RecordReturned(rev) }

func (r *relay) Header() *pb.ResponseHeader { return r.feeds().Header() }

func (r *relay) Await(rev int64) {
	f := r.leg.Load().f
	f.Fencer.Await(f.cfg.Clock.Epoch(), min(rev, f.cfg.Feeds.Known()), nil)
}

func (r *relay) Passed(rev int64) {
	f := r.leg.Load().f
	f.passed.Raise(rev)
	f.Forget()
}

func (r *relay) Needs(rev int64) { r.leg.Load().f.Log.Needs(rev) }

// Required implements watch.Leaders.
func (r *relay) Required(ctx context.Context) bool { return wire.RequiresLeader(ctx) }

// Lost implements watch.Leaders. Watches do not need the coordinator.
func (r *relay) Lost(keys keyspace.Range) bool {
	cfg := r.leg.Load().f.cfg
	for _, i := range cfg.Ring.MembersOf(keys.Key, keys.End) {
		if cfg.Members[i].NoLeader() {
			return true
		}
	}
	return false
}
