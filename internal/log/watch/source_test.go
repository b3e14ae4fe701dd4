package watch

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// successor ends the log, and returns a new one with the same history and
// nothing in memory.
func (f *fakeSource) successor() *fakeSource {
	f.fail(errBoom)
	next := newSource()
	f.set(func(f *fakeSource) {
		next.events, next.highest, next.closed, next.floor = slices.Clone(f.events), f.highest, f.closed, f.closed+1
	})
	return next
}

// Watchers get the events between two logs, unless those are compacted.
func TestWatchersContinueOnTheNextSource(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := setup(t, Options{})
		c := f.open()
		c.watch(&pb.WatchCreateRequest{Key: []byte("k")})
		f.src.commit(put("k", "1"))
		require.Equal(t, []string{"PUT k=1"}, c.events(1))

		second := f.src.successor()
		second.floor = second.commit(put("k", "2")) + 1
		time.Sleep(time.Second) // The hub must idle between the logs.
		f.hub.Attach(t.Context(), second.source())
		require.Len(t, second.follows, 1)
		second.commit(put("k", "3"))
		require.Equal(t, []string{"PUT k=2", "PUT k=3"}, c.events(2))
		synctest.Wait()

		third := second.successor()
		third.commit(put("k", "4"))
		third.compacted = third.commit(put("k", "5"))
		third.floor = third.compacted + 1
		f.hub.Attach(t.Context(), third.source())
		require.Equal(t, third.compacted, c.recv().CompactRevision)
	})
}

// An engine may finish reopening its log after the next engine has opened.
func TestALateSourceOfAnEarlierVersionIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := setup(t, Options{})
		c := f.open()
		c.watch(&pb.WatchCreateRequest{Key: []byte("k")})
		late, current := f.src.successor(), f.src.successor()
		superseded, cancel := context.WithCancel(t.Context())
		cancel()
		f.hub.Attach(t.Context(), current.source())
		f.hub.Attach(superseded, late.source())
		current.commit(put("k", "v"))
		require.Equal(t, []string{"PUT k=v"}, c.events(1))
	})
}

// After a change of the topology, member 0 is another member. Its closed
// revision must not count for a watcher whose keys have moved to member 1.
func TestMembersOfAnEarlierVersionCountAsAll(t *testing.T) {
	src := newSource()
	src.stalled = true
	rev := src.commit(put("a", "v"))
	src.closeOn(0)
	s := &source{Source: src.source()}
	s.Version = 2
	for version, closed := range map[int64]int64{1: rev - 1, 2: rev} {
		members := memberSet{version, []int{0}}
		require.Equal(t, closed, s.ClosedOn(members))
		_, next, evicted := s.SinceOn(members, rev, 1)
		require.False(t, evicted)
		require.Equal(t, closed+1, next)
	}
}

// A replay that began before a cut continues on the next source, which leaves out
// the events of the member that was cut.
func TestACutOvertakesAReplay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := setup(t, Options{})
		first := f.src.commit(put("a", "1"))
		last := f.src.commit(put("d", "1"))
		f.src.set(func(f *fakeSource) { f.floor, f.replay = last+1, func(int64) error { return errBoom } })
		c := f.open()
		cut := c.watch(&pb.WatchCreateRequest{Key: []byte("a"), RangeEnd: []byte("b"), StartRevision: first}).WatchId
		c.watch(&pb.WatchCreateRequest{Key: []byte("d"), RangeEnd: []byte("e"), StartRevision: first})
		time.Sleep(100 * time.Millisecond) // Both replays are retrying.

		next := f.src.successor()
		next.cut = next.commit(put("d", "2"))
		f.hub.Attach(t.Context(), next.source())
		var canceled *pb.WatchResponse
		var events []string
		for canceled == nil || len(events) < 2 { // The replays end in any order.
			resp := c.recv()
			if resp.Canceled {
				require.Equal(t, cut, resp.WatchId)
				canceled = resp
			}
			events = append(events, show(resp)...)
		}
		require.Equal(t, next.cut, canceled.CompactRevision)
		require.Equal(t, []string{"PUT d=1", "PUT d=2"}, events)
		require.Equal(t, next.cut, c.progress())
	})
}
