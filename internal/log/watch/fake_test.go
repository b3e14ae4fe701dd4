package watch

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sort"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// fakeSource is an in-memory log that can evict, compact, stall and fail.
type fakeSource struct {
	mu         sync.Mutex
	state      map[string]*mvccpb.KeyValue
	events     []*mergedlog.Event // never evicted
	highest    int64
	closed     int64
	compacted  int64
	returned   int64
	recorded   syncutil.Watermark // HeaderAt raises this. It must not wait for a commit.
	awaited    int64
	passed     int64
	needed     int64
	retains    bool  // events above the floor are retained
	floor      int64 // Since fails below it
	stalled    bool  // commits do not advance the closed revision
	silent     bool  // advancing wakes no waiter
	advanced   chan struct{}
	err        error
	replay     func(from int64) error // called before each replayed stamp
	replays    int
	replayed   int64                          // revisions that all replays have spanned
	noKeys     bool                           // ReplayKey declines
	isUnread   func(ev *mergedlog.Event) bool // selects unread events; may be nil
	follows    map[string]int                 // watchers by key range
	covered    int64                          // the log is complete above it
	sinceCalls int
	ahead      map[int]int64 // closed revisions by member in degraded mode, or nil
	cut        int64         // member 0 cannot be read below it
	groupFloor int64         // SinceFor fails below it
	pause      chan struct{} // If set, the dispatcher blocks on pause after each read.
}

func newSource() *fakeSource {
	return &fakeSource{
		state: map[string]*mvccpb.KeyValue{}, highest: 1, closed: 1,
		advanced: make(chan struct{}),
	}
}

func (f *fakeSource) source() Source { return Source{Log: f, History: f, Members: f, Revisions: f} }

type op struct {
	key, value string
	del        bool
}

func put(key, value string) op { return op{key: key, value: value} }
func del(key string) op        { return op{key: key, del: true} }

// commit writes the operations at one new revision.
func (f *fakeSource) commit(ops ...op) int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.highest++
	for _, o := range ops {
		prev := f.state[o.key]
		ev := &mergedlog.Event{Rev: f.highest, PrevKv: prev}
		if o.del {
			if prev == nil {
				continue
			}
			ev.Type = mvccpb.Event_DELETE
			ev.Kv = &mvccpb.KeyValue{Key: []byte(o.key), ModRevision: f.highest}
			delete(f.state, o.key)
		} else {
			ev.Kv = &mvccpb.KeyValue{Key: []byte(o.key), Value: []byte(o.value), CreateRevision: f.highest, ModRevision: f.highest, Version: 1}
			if prev != nil {
				ev.Kv.CreateRevision, ev.Kv.Version = prev.CreateRevision, prev.Version+1
			}
			f.state[o.key] = ev.Kv
		}
		f.events = append(f.events, ev)
	}
	if !f.stalled {
		f.advanceLocked()
	}
	return f.highest
}

func (f *fakeSource) advanceLocked() {
	f.closed = f.highest
	if !f.silent {
		close(f.advanced)
		f.advanced = make(chan struct{})
	}
}

func (f *fakeSource) set(change func(*fakeSource)) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change(f)
}

// closeAt closes stalled commits up to rev.
func (f *fakeSource) closeAt(rev int64) {
	f.set(func(f *fakeSource) {
		f.closed = rev
		close(f.advanced)
		f.advanced = make(chan struct{})
	})
}

// release closes all stalled commits.
func (f *fakeSource) release() {
	f.set(func(f *fakeSource) { f.stalled, f.silent, f.ahead = false, false, nil; f.advanceLocked() })
}

// fail ends the log.
func (f *fakeSource) fail(err error) {
	f.set(func(f *fakeSource) { f.err = err; f.advanceLocked() })
}

func (f *fakeSource) count(of func(*fakeSource) int) int {
	f.mu.Lock()
	defer f.mu.Unlock()
	return of(f)
}

func (f *fakeSource) Closed() int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.closed
}

func (f *fakeSource) Known() int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return max(f.returned, f.recorded.Load(), f.closed, f.compacted)
}

func (f *fakeSource) Present() int64 { return f.Known() }

func (f *fakeSource) Passed(rev int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.passed = rev
}

func (f *fakeSource) Floor() int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.floor
}

func (f *fakeSource) ReplayTo() int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.retains {
		return min(f.floor-1, f.closed)
	}
	return f.closed
}

func (f *fakeSource) Needs(rev int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.needed = max(f.needed, rev)
}

func (f *fakeSource) Await(rev int64) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.awaited = max(f.awaited, rev)
}

func (f *fakeSource) CompactedRevision() int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.compacted
}

func (f *fakeSource) Advanced() <-chan struct{} {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.advanced
}

func (f *fakeSource) Moved() <-chan struct{} { return f.Advanced() }

func (f *fakeSource) CutAbove(keys keyspace.Range, from int64) int64 {
	if from >= f.cut || slices.Equal(f.MembersOf(keys), []int{1}) {
		return 0
	}
	return f.cut
}

// MembersOf places keys below "c" on member 0 and the others on member 1.
func (f *fakeSource) MembersOf(keys keyspace.Range) []int {
	first := func(key []byte) bool { return bytes.Compare(key, []byte("c")) < 0 }
	switch {
	case !first(keys.Key):
		return []int{1}
	case keys.Single() || !keys.Unbounded() && bytes.Compare(keys.End, []byte("c")) <= 0:
		return []int{0}
	}
	return nil
}

func (f *fakeSource) Uneven() bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.ahead != nil
}

func (f *fakeSource) closedOnLocked(members []int) int64 {
	if len(members) == 1 {
		return max(f.closed, f.ahead[members[0]])
	}
	return f.closed
}

func (f *fakeSource) ClosedFor(members []int, _, _ []byte) int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.closedOnLocked(members)
}

// closeOn closes all commits on one member while the other is unavailable.
func (f *fakeSource) closeOn(member int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.ahead == nil {
		f.ahead = map[int]int64{}
	}
	f.ahead[member] = f.highest
	close(f.advanced)
	f.advanced = make(chan struct{})
}

func (f *fakeSource) HeaderAt(rev int64) *pb.ResponseHeader {
	f.recorded.Raise(rev)
	return &pb.ResponseHeader{Revision: rev, ClusterId: 11, MemberId: 12, RaftTerm: 13}
}

func (f *fakeSource) Err() error {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.err
}

func (f *fakeSource) rangeLocked(from, to int64) []*mergedlog.Event {
	at := func(rev int64) int {
		return sort.Search(len(f.events), func(i int) bool { return f.events[i].Rev >= rev })
	}
	return f.events[at(from):at(max(from, to+1))]
}

func (f *fakeSource) Since(from int64, maxEvents int) ([]*mergedlog.Event, int64, error) {
	evs, next, err := f.since(from, maxEvents)
	f.mu.Lock()
	rest := f.pause
	f.mu.Unlock()
	if rest != nil && maxEvents == dispatchEvents {
		<-rest
	}
	return evs, next, err
}

func (f *fakeSource) since(from int64, maxEvents int) ([]*mergedlog.Event, int64, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.sinceCalls++
	switch {
	case f.err != nil:
		return nil, from, f.err
	case from > f.closed:
		return nil, from, nil
	case from < f.floor:
		return nil, from, mergedlog.ErrEvicted
	}
	evs := f.rangeLocked(from, f.closed)
	next := f.closed + 1
	for n := maxEvents; n < len(evs); n++ {
		if evs[n].Rev != evs[n-1].Rev {
			next, evs = evs[n].Rev, evs[:n]
			break
		}
	}
	evs = append([]*mergedlog.Event(nil), evs...)
	for i, ev := range evs {
		if f.isUnread != nil && f.isUnread(ev) {
			evs[i] = unreadOf(ev)
		}
	}
	return evs, next, nil
}

// unreadOf returns ev as an unread event.
func unreadOf(ev *mergedlog.Event) *mergedlog.Event {
	n := &format.Name{Touch: format.TouchPut, Key: ev.Kv.Key}
	if ev.Type == mvccpb.Event_DELETE {
		n.Touch = format.TouchDelete
	}
	return &mergedlog.Event{Rev: ev.Rev, Type: ev.Type, Kv: &mvccpb.KeyValue{Key: n.Key, ModRevision: ev.Rev}, Unread: n}
}

func (f *fakeSource) Follow(in mergedlog.Interest) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.follows == nil {
		f.follows = map[string]int{}
	}
	f.follows[fmt.Sprint(in)]++
}

func (f *fakeSource) Leave(in mergedlog.Interest) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.follows[fmt.Sprint(in)]--; f.follows[fmt.Sprint(in)] == 0 {
		delete(f.follows, fmt.Sprint(in))
	}
}

func (f *fakeSource) Covered(context.Context, mergedlog.Interest) int64 {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.covered
}

func (f *fakeSource) Replay(ctx context.Context, keys keyspace.Set, from, to int64, fn func([]*mergedlog.Event) error) error {
	f.set(func(f *fakeSource) { f.replays++ })
	return f.replayOf(ctx, keys, from, to, fn)
}

func (f *fakeSource) replayOf(ctx context.Context, keys keyspace.Set, from, to int64, fn func([]*mergedlog.Event) error) error {
	f.set(func(f *fakeSource) { f.replayed += to + 1 - from })
	for from <= to {
		f.mu.Lock()
		hook, compacted := f.replay, f.compacted
		var evs []*mergedlog.Event
		next := to + 1
		for _, ev := range f.rangeLocked(from, to) {
			if len(evs) > 0 && ev.Rev != evs[0].Rev {
				next = ev.Rev
				break
			}
			if keys.Contains(ev.Kv.Key) {
				evs = append(evs, ev)
			}
		}
		f.mu.Unlock()
		if from < compacted {
			return &history.CompactedError{Rev: compacted}
		}
		if hook != nil {
			if err := hook(from); err != nil {
				return err
			}
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		if err := fn(evs); err != nil {
			return err
		}
		from = next
	}
	return nil
}

func (f *fakeSource) ReplayKey(ctx context.Context, key []byte, from, to int64, fn func([]*mergedlog.Event) error) (bool, error) {
	f.mu.Lock()
	decline := f.noKeys
	f.mu.Unlock()
	if decline {
		return false, nil
	}
	f.set(func(f *fakeSource) { f.replays++ })
	return true, f.replayOf(ctx, keyspace.SetOf(keyspace.RangeOf(key, nil)), from, to, fn)
}
