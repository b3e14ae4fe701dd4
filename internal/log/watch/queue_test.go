package watch

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Many streams stall on different keys. Their queues stay within the total, a
// stream that reads goes on, and no stream loses an event.
func TestQueuesShareATotal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const total, streams, rounds = 1 << 20, 20, 12
		f := setup(t, Options{TotalQueueBytes: total})
		value := strings.Repeat("v", 2*queueReserve)
		var stalled []*client
		for i := range streams {
			stalled = append(stalled, f.open())
			stalled[i].watch(&pb.WatchCreateRequest{Key: fmt.Append(nil, "k", i)})
		}
		healthy := f.open()
		healthy.watch(&pb.WatchCreateRequest{Key: []byte("k"), RangeEnd: []byte("l")})
		for i := range streams * rounds {
			f.src.commit(put(fmt.Sprint("k", i%streams), value))
			require.EqualValues(t, i+2, healthy.recv().Events[0].Kv.ModRevision)
			synctest.Wait()
			require.LessOrEqual(t, f.hub.queued.bytes.Load(), int64(total))
		}
		require.Greater(t, f.hub.queued.bytes.Load(), int64(total/2))
		for _, c := range stalled {
			require.Len(t, c.events(rounds), rounds)
		}
		synctest.Wait()
		require.Zero(t, f.hub.queued.bytes.Load())
	})
}

func TestTotalCountsABatchOnce(t *testing.T) {
	total := &queueTotal{limit: 3 * queueReserve}
	one, other := newQueue(1<<20, total), newQueue(1<<20, total)
	large := &batch{bytes: 2 * queueReserve}
	require.True(t, one.offer(nil, large, nil))
	require.True(t, other.offer(nil, large, nil))
	require.EqualValues(t, large.bytes+2*itemOverhead, total.bytes.Load())
	require.False(t, other.offer(nil, &batch{bytes: queueReserve}, nil))

	total.limit = 0
	idle := newQueue(1<<20, total)
	require.True(t, idle.offer(nil, &batch{bytes: queueReserve / 2}, nil))
	require.False(t, idle.offer(nil, &batch{bytes: queueReserve / 2}, nil))

	one.take() // its sender fails
	for _, q := range []*queue{&one, &other, &idle} {
		q.discard()
	}
	require.Zero(t, total.bytes.Load())
}

func TestEndedStreamLeavesTheTotal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := setup(t, Options{})
		c := f.open()
		c.watch(&pb.WatchCreateRequest{Key: []byte("k")})
		for range 20 { // more than the client buffers
			f.src.commit(put("k", "v"))
			synctest.Wait()
		}
		require.Positive(t, f.hub.queued.bytes.Load())
		c.cancel()
		synctest.Wait()
		require.Zero(t, f.hub.queued.bytes.Load())
	})
}

// A watcher that catches up holds one response's events, so the rest can be
// evicted while its client stalls.
func TestCatchingUpHoldsOneResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := setup(t, Options{MaxRequestBytes: 1000})
		for range 30 {
			f.src.commit(put("k", strings.Repeat("v", 800)))
		}
		synctest.Wait() // the dispatcher has passed them
		c := f.open()
		c.watch(&pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 2})
		synctest.Wait()
		f.src.set(func(f *fakeSource) { f.floor = 25 })
		require.Len(t, c.events(30), 30)
		require.Equal(t, 1, f.src.count(func(f *fakeSource) int { return f.replays }))
	})
}
