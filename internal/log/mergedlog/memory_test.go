package mergedlog

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"pgregory.net/rapid"
)

// eventBytes is the accounted size of an event in these tests.
const eventBytes = perEvent + 1 + 5

// outage is a log of two members. While the second is unavailable, events from
// the first stay pending.
type outage struct {
	*Log
	rev, stamp int64 // of the first member's last event
	missing    int64 // a stamp in flight to the second
}

func newOutage(t require.TestingT, maxEvents int64) *outage {
	l := New(Config{Members: 2, SlotOf: func([]byte) int { return 0 }, MaxBytes: maxEvents * eventBytes})
	for i := range 2 {
		l.Open(i, begin)
	}
	require.NoError(t, l.Start(5))
	return &outage{Log: l, rev: 10, stamp: 5}
}

// begin allocates a stamp that does not commit until end is called.
func (o *outage) begin() {
	o.stamp++
	o.missing = o.stamp
}

// end commits the missing stamp.
func (o *outage) end(t require.TestingT) {
	rev := o.missing + 10
	require.NoError(t, o.Append(1, at(rev, put("z", rev, rev, o.missing))))
	o.missing = 0
}

func (o *outage) write(t require.TestingT, n int) {
	for range n {
		o.rev, o.stamp = o.rev+1, o.stamp+1
		require.NoError(t, o.Append(0, at(o.rev, put("a", o.rev, o.rev, o.stamp))))
	}
}

// A backlog that is released at once is not evicted before watchers read it.
func TestReleasedBacklogIsKeptForWatchers(t *testing.T) {
	const maxEvents = 100
	o := newOutage(t, maxEvents)
	o.Needs(6)
	o.write(t, maxEvents)
	o.Needs(o.Closed() + 1)
	o.begin()
	from := o.missing
	o.write(t, 2*maxEvents)
	require.EqualValues(t, 2*maxEvents*eventBytes, o.Stats().Waiting)
	o.end(t)
	require.Zero(t, o.Stats().Waiting)
	require.LessOrEqual(t, o.Floor(), from, "the watchers have not read the backlog")
	evs, _, err := o.Since(from, 0)
	require.NoError(t, err)
	require.Len(t, evs, 2*maxEvents+1)

	o.Needs(from + 50)
	require.Equal(t, from+50, o.Floor())
	o.write(t, 1)
	require.Equal(t, from+50, o.Floor(), "events that watchers need are kept")
	o.Needs(o.Closed() + 1)
	require.Equal(t, maxEvents, o.Stats().Released, "the log shrinks to MaxBytes")
}

// A revision above the hard limit stays until the watchers have it, or until the later
// events reach that limit.
func TestOversizedRevisionIsKeptForWatchers(t *testing.T) {
	const limit = 10 * eventBytes
	for _, stalled := range []bool{false, true} {
		m := memory{max: limit, hardMax: hardLimitFactor * limit, backlogEnd: 6}
		release := func(stamp int64, size int) {
			m.release([]Event{{Rev: stamp, Kv: &mvccpb.KeyValue{Value: make([]byte, size-perEvent)}}})
			m.evict(0)
		}
		m.needed.Store(6)
		release(6, 10*limit)
		for i := range int64(hardLimitFactor) {
			release(7+i, limit)
		}
		require.LessOrEqual(t, m.floor, int64(6))
		if stalled {
			release(20, limit)
		} else {
			m.needed.Store(7)
			m.evict(0)
		}
		require.EqualValues(t, limit, m.bytes)
		require.Zero(t, m.oversizedBytes)
	}
}

// A stalled watcher retains at most the released backlog, and only temporarily.
func TestStalledWatcherCannotPinMemory(t *testing.T) {
	const maxEvents = 100
	o := newOutage(t, maxEvents)
	o.Needs(6)
	o.write(t, 3*maxEvents)
	require.Equal(t, maxEvents, o.Stats().Released, "without a backlog, eviction is as usual")
	o.begin()
	o.write(t, 2*maxEvents)
	o.end(t)
	for range 4 * maxEvents {
		o.write(t, 1)
		require.LessOrEqual(t, o.Stats().Bytes, int64(hardLimitFactor*maxEvents*eventBytes))
	}
	require.Equal(t, maxEvents, o.Stats().Released)
}

// Without watchers, the log keeps no more than MaxBytes.
func TestBacklogIsEvictedWithoutWatchers(t *testing.T) {
	const maxEvents = 100
	o := newOutage(t, maxEvents)
	o.begin()
	o.write(t, 2*maxEvents)
	o.end(t)
	require.Equal(t, maxEvents, o.Stats().Released)
}

// Memory stays bounded while a member is unavailable. Once W advances, reads of
// evicted events fail and the other events are available. Reads at W work
// throughout.
func TestBacklogOverLimitIsEvicted(t *testing.T) {
	const maxEvents = 100
	o := newOutage(t, maxEvents)
	o.Needs(6)
	o.write(t, maxEvents)
	// W stops within a member revision, so reads at W have a tail.
	o.rev, o.stamp = o.rev+1, o.stamp+1
	o.begin()
	w := o.missing - 1
	o.stamp++
	require.NoError(t, o.Append(0, at(o.rev, put("b", o.rev, o.rev, w), put("a", o.rev, o.rev, o.stamp))))
	require.Equal(t, w, o.Closed())
	for i := range 20 * maxEvents {
		o.write(t, 1)
		s := o.Stats()
		require.LessOrEqual(t, s.Waiting, int64((hardLimitFactor-1)*maxEvents*eventBytes))
		require.LessOrEqual(t, s.Bytes, int64(maxEvents*eventBytes))
		require.Equal(t, i+2, s.Pending)
		snaps, err := o.Snapshot(w, []int{0}, []byte("b"), nil)
		require.NoError(t, err)
		require.Len(t, snaps[0].Tail, 1)
	}
	require.Len(t, o.window.evicted, 1, "runs of stamps, not stamps")
	callers, _ := o.Waiting(0, w+1, math.MaxInt)
	require.True(t, callers, "a caller may need the evicted events")
	_, err := o.Snapshot(w+1, []int{0}, []byte("b"), nil)
	require.ErrorIs(t, err, ErrNotClosed)

	o.Needs(w + 1)
	o.end(t)
	require.Equal(t, o.stamp, o.Closed())
	_, _, err = o.Since(w+1, 0)
	require.ErrorIs(t, err, ErrEvicted)
	floor := o.Floor()
	evs, _, err := o.Since(floor, 0)
	require.NoError(t, err)
	require.Len(t, evs, int(o.stamp-floor+1))
	require.Greater(t, len(evs), maxEvents, "extra events are kept for watchers")
	require.Equal(t, floor-1, o.ReplayTo())
	_, err = o.Snapshot(w, []int{0}, []byte("b"), nil)
	require.ErrorIs(t, err, ErrEvicted, "the tail is as old as the evicted events")
	_, err = o.Snapshot(o.stamp, []int{0, 1}, []byte("b"), nil)
	require.NoError(t, err)
	o.Needs(o.Closed() + 1)
	require.Equal(t, maxEvents, o.Stats().Released)
	require.Equal(t, o.Closed(), o.ReplayTo())
}

// Events that arrive before the log starts are bounded too.
func TestMemoryIsBoundedBeforeStart(t *testing.T) {
	const maxEvents = 10
	l := New(Config{Members: 2, SlotOf: func([]byte) int { return 0 }, MaxBytes: maxEvents * eventBytes})
	l.Open(0, begin)
	for i := range int64(10 * maxEvents) {
		require.NoError(t, l.Append(0, at(11+i, put("a", 11+i, 11+i, 6+i))))
		require.LessOrEqual(t, l.Stats().Waiting, int64((hardLimitFactor-1)*maxEvents*eventBytes))
	}
	l.Open(1, begin)
	const c = 6 + 5*maxEvents
	for i := range 2 {
		l.FenceHolds(i, 1, c, 10)
	}
	require.NoError(t, l.Start(c))
	require.EqualValues(t, 6+10*maxEvents-1, l.Closed())
	evs, _, err := l.Since(l.Floor(), 0)
	require.NoError(t, err)
	require.Len(t, evs, int(l.Closed()-l.Floor()+1))
	require.NotEmpty(t, evs)
}

// runs behaves as a set of stamps.
func TestRuns(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var rs runs
		set := map[int64]bool{}
		for _, stamp := range rapid.SliceOf(rapid.Int64Range(1, 40)).Draw(t, "stamps") {
			rs.add(stamp)
			set[stamp] = true
			last := int64(-1)
			for _, r := range rs {
				require.Less(t, last+1, r.from, "runs must not be adjacent: %v", rs)
				require.LessOrEqual(t, r.from, r.to)
				last = r.to
			}
			for s := range int64(42) {
				require.Equal(t, set[s], rs.has(s), "%d in %v", s, rs)
			}
			require.Equal(t, len(set), rs.stamps())
		}
	})
}

// The log keeps the latest events: at least MaxBytes of them and at most the
// hard limit. Within that limit, it keeps every event that watchers still need.
func TestMemoryModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		maxEvents := rapid.Int64Range(8, 64).Draw(t, "max")
		o := newOutage(t, maxEvents)
		needed := int64(0)
		for range rapid.IntRange(1, 200).Draw(t, "steps") {
			switch rapid.IntRange(0, 5).Draw(t, "step") {
			case 0:
				if o.missing == 0 {
					o.begin()
				}
			case 1:
				if o.missing > 0 {
					o.end(t)
				}
			case 2:
				needed = max(needed, rapid.Int64Range(0, o.Closed()+1).Draw(t, "needed"))
				o.Needs(needed)
			default:
				o.write(t, rapid.IntRange(1, 30).Draw(t, "writes"))
			}
			o.check(t, maxEvents, needed)
		}
	})
}

func (o *outage) check(t *rapid.T, maxEvents, needed int64) {
	s := o.Stats()
	evs, _, err := o.Since(o.Floor(), 0)
	require.NoError(t, err)
	require.Len(t, evs, s.Released)
	require.EqualValues(t, s.Released*eventBytes, s.Bytes)
	for i, e := range evs {
		require.Equal(t, o.Closed()-int64(len(evs)-1-i), e.Rev, "stamps are dense, and the last one is W")
	}
	if released := o.Closed() - 5; int64(s.Released) < min(maxEvents, released) && o.stamp-5 <= (hardLimitFactor-1)*maxEvents {
		t.Fatalf("%d events in memory of %d, %d are to be kept", s.Released, released, maxEvents)
	}
	if s.Waiting > (hardLimitFactor-1)*maxEvents*eventBytes {
		t.Fatalf("%d bytes wait, and %d are to be kept", s.Waiting, maxEvents*eventBytes)
	}
	switch {
	case int64(s.Released) <= maxEvents:
	case needed == 0 || o.Floor() < needed:
		t.Fatalf("%d events in memory, from %d on, and nothing is needed below %d", s.Released, o.Floor(), needed)
	case s.Bytes+s.Waiting > hardLimitFactor*maxEvents*eventBytes:
		t.Fatalf("%d bytes in memory, %d wait, and %d are to be kept", s.Bytes, s.Waiting, maxEvents*eventBytes)
	}
}
