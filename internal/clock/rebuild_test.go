package clock_test

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

// The coordinator is wiped repeatedly while several processes allocate and
// commit stamps.
func TestWipesUnderLoad(t *testing.T) {
	for round := range 20 {
		t.Run(fmt.Sprint(round), func(t *testing.T) { synctest.Test(t, wipesUnderLoad) })
	}
}

func wipesUnderLoad(t *testing.T) {
	w := newClockHarness(t, 1+seed.N(t, 4))
	net := etcdfake.Faults{
		MaxDelay:    time.Duration(1+seed.N(t, 20)) * time.Millisecond,
		LoseRequest: 0.1 * seed.Rand(t).Float64(), LoseReply: 0.1 * seed.Rand(t).Float64(),
	}
	h := &history{issued: newIssued(), committed: map[int64]int64{}}
	var clocks []*clock.Clock
	for range 1 + seed.N(t, 4) {
		cfg := w.config(net.Interceptor(t))
		cfg.Highest = h.highest
		clocks = append(clocks, w.openConfig(cfg))
	}
	wiping, stop := context.WithCancel(t.Context())
	var wiper, writers sync.WaitGroup
	wiper.Go(func() {
		for wiping.Err() == nil {
			// A rebuild takes a dozen requests. This is long enough for some
			// rebuilds to finish on the slowest network.
			time.Sleep(time.Duration(50+seed.N(t, 500)) * time.Millisecond)
			w.coordinator.Wipe()
		}
	})
	for i := range 8 {
		writers.Go(func() { h.write(t, w, clocks[i%len(clocks)]) })
	}
	writers.Wait()
	stop()
	wiper.Wait()
	h.check(t)
}

// history records which stamps were allocated and which committed.
type history struct {
	*issued

	mu        sync.Mutex
	committed map[int64]int64 // stamp -> epoch
	top       int64
	twice     []string
}

func (h *history) highest() int64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.top
}

// write allocates stamps and commits them a little later. If a commit is
// rejected, it syncs the clock.
func (h *history) write(t *testing.T, w *clockHarness, c *clock.Clock) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	for range 40 {
		k := 1 + seed.Rand(t).Int64N(20)
		first, epoch, err := c.Take(ctx, k)
		require.NoError(t, err)
		h.add(first, k, epoch)
		time.Sleep(time.Duration(seed.N(t, 200)) * time.Millisecond)
		stamp := first + seed.Rand(t).Int64N(k)
		committed := w.commit(seed.N(t, len(w.members)), epoch, stamp)
		if committed {
			h.recordCommit(epoch, stamp)
			continue
		}
		before := c.Epoch()
		after, err := c.Sync(ctx)
		require.NoError(t, err)
		require.GreaterOrEqual(t, after, before)
	}
}

func (h *history) recordCommit(epoch, stamp int64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if other, ok := h.committed[stamp]; ok {
		h.twice = append(h.twice, fmt.Sprintf("%d in epochs %d and %d", stamp, other, epoch))
	}
	h.committed[stamp] = epoch
	h.top = max(h.top, stamp)
}

// check verifies that all stamps of an epoch are above those committed in older
// epochs.
func (h *history) check(t *testing.T) {
	require.Empty(t, h.issued.twice, "issued twice")
	require.Empty(t, h.twice, "committed twice")
	highest := map[int64]int64{} // by epoch
	for stamp, epoch := range h.committed {
		highest[epoch] = max(highest[epoch], stamp)
	}
	for epoch, stamps := range h.epochs {
		lowest := slices.Min(slices.Collect(maps.Keys(stamps)))
		for older, committed := range highest {
			require.True(t, older >= epoch || committed < lowest,
				"epoch %d issued %d, and epoch %d had committed %d", epoch, lowest, older, committed)
		}
	}
}

// responseGate executes the first matching request after it is armed, and
// delays the response until release is called.
type responseGate struct {
	match    func(proto.Message) bool
	armed    atomic.Bool
	reached  chan struct{}
	released chan struct{}
	release  func()
}

func newResponseGate(match func(proto.Message) bool) *responseGate {
	h := &responseGate{match: match, reached: make(chan struct{}), released: make(chan struct{})}
	h.release = sync.OnceFunc(func() { close(h.released) })
	return h
}

func (h *responseGate) intercept(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
	resp, err := do()
	if h.match(req) && h.armed.CompareAndSwap(true, false) {
		close(h.reached)
		<-h.released
	}
	return resp, err
}

func readsFence(req proto.Message) bool {
	r, ok := req.(*pb.RangeRequest)
	return ok && string(r.Key) == format.KeyFence
}

func readsClock(req proto.Message) bool {
	r, ok := req.(*pb.TxnRequest)
	if !ok || etcdfake.Writes(req) {
		return false
	}
	for _, op := range r.Success {
		if string(op.GetRequestRange().GetKey()) == format.KeyClock {
			return true
		}
	}
	return false
}

// A process that read the members' epochs before the coordinator was wiped
// again must not claim an epoch that has been claimed since.
func TestAnEpochIsNeverClaimedTwice(t *testing.T) {
	w := newClockHarness(t, 1)
	h := newResponseGate(readsFence)
	slow, fast := w.open(h.intercept), w.open(nil)
	defer h.release()
	require.Eventually(t, func() bool {
		// Wait for the initial raising of the fences, which also reads them.
		_, f, err := format.ParsePair(w.members[0].Get(format.KeyFence))
		return err == nil && f == 1
	}, time.Minute, time.Millisecond)
	w.coordinator.Wipe()
	h.armed.Store(true)
	got := make(chan [2]int64, 1)
	go func() {
		first, epoch, err := slow.Take(testContext(t), 1)
		require.NoError(t, err)
		got <- [2]int64{first, epoch}
	}()
	<-h.reached
	first, epoch, err := fast.Take(testContext(t), 10)
	require.NoError(t, err)
	require.EqualValues(t, 2, epoch)
	require.True(t, w.commit(0, epoch, first))
	w.coordinator.Wipe()
	h.release()
	require.Equal(t, [2]int64{first + 1, 3}, <-got)
}

// A process whose claim belongs to an earlier incarnation of the coordinator
// must not lower the members' epochs.
func TestEpochsOnlyGrow(t *testing.T) {
	w := newClockHarness(t, 1)
	h := newResponseGate(claims)
	slow, fast := w.open(h.intercept), w.open(nil)
	defer h.release()
	w.coordinator.Wipe()
	h.armed.Store(true)
	got := make(chan int64, 1)
	go func() {
		_, epoch, err := slow.Take(testContext(t), 1)
		require.NoError(t, err)
		got <- epoch
	}()
	<-h.reached
	for range 2 {
		w.coordinator.Wipe()
		_, _, err := fast.Take(testContext(t), 1)
		require.NoError(t, err)
	}
	h.release()
	require.EqualValues(t, 3, <-got)
	epoch, _, err := format.ParsePair(w.members[0].Get(format.KeyFence))
	require.NoError(t, err)
	require.EqualValues(t, 3, epoch)
}

func claims(req proto.Message) bool {
	r, ok := req.(*pb.TxnRequest)
	return ok && len(r.Success) > 0 && string(r.Success[0].GetRequestPut().GetKey()) == clock.Prefix+"clock/claim"
}

// A write during a rebuild is either rejected or below the new clock.
func TestOldEpochCannotCommitAboveStart(t *testing.T) {
	w := newClockHarness(t, 2)
	h := newResponseGate(readsClock)
	c := w.open(h.intercept)
	defer h.release()
	first, epoch, err := c.Take(testContext(t), 10)
	require.NoError(t, err)
	require.True(t, w.commit(0, epoch, first))
	w.coordinator.Wipe()
	h.armed.Store(true)
	got := make(chan int64, 1)
	go func() {
		again, _, err := c.Take(testContext(t), 1)
		require.NoError(t, err)
		got <- again
	}()
	<-h.reached
	require.False(t, w.commit(0, epoch, first+9), "the clock was read before the epoch was raised everywhere")
	require.False(t, w.commit(1, epoch, first+9), "the clock was read before the epoch was raised everywhere")
	h.release()
	require.Equal(t, first+1, <-got)
}

// A raised fence may have been observed, just like a committed stamp.
func TestTheBaseIsAboveEveryFence(t *testing.T) {
	w := newClockHarness(t, 2)
	c := w.open(nil)
	etcdfake.Seed(t, w.members[1], format.KeyFence, format.Pair(1, 500))
	w.coordinator.Wipe()
	first, epoch, err := c.Take(testContext(t), 1)
	require.NoError(t, err)
	require.EqualValues(t, 501, first)
	require.EqualValues(t, 2, epoch)
	require.Eventually(t, func() bool {
		return string(w.members[0].Get(format.KeyFence)) == string(format.Pair(2, 500))
	}, time.Minute, time.Millisecond, "the members' fences are not raised to the start")
}

func TestAllocationsCompareEpoch(t *testing.T) {
	w := newClockHarness(t, 1)
	a, b := w.open(nil), w.open(nil)
	changed := b.EpochChanged()
	w.coordinator.Wipe()
	_, epoch, err := a.Take(testContext(t), 5)
	require.NoError(t, err)
	require.EqualValues(t, 2, epoch)
	require.EqualValues(t, 1, b.Epoch())
	first, epoch, err := b.Take(testContext(t), 1)
	require.NoError(t, err)
	require.EqualValues(t, 7, first)
	require.EqualValues(t, 2, epoch)
	<-changed
	now, epoch, err := a.Read(testContext(t))
	require.NoError(t, err)
	require.EqualValues(t, 7, now)
	require.EqualValues(t, 2, epoch)
}

func TestSyncRebuildsOrFollows(t *testing.T) {
	w := newClockHarness(t, 1)
	a, b := w.open(nil), w.open(nil)
	epoch, err := a.Sync(testContext(t))
	require.NoError(t, err)
	require.EqualValues(t, 1, epoch)
	w.coordinator.Wipe()
	for _, c := range []*clock.Clock{a, b} {
		epoch, err := c.Sync(testContext(t))
		require.NoError(t, err)
		require.EqualValues(t, 2, epoch)
	}
}

func TestRebuildingWaitsForAllMembers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 3)
		c := w.open(nil)
		w.members[2].SetDown(true)
		w.coordinator.Wipe()
		go func() {
			time.Sleep(time.Minute)
			w.members[2].SetDown(false)
		}()
		start := time.Now()
		_, epoch, err := c.Take(t.Context(), 1)
		require.NoError(t, err)
		require.EqualValues(t, 2, epoch)
		require.GreaterOrEqual(t, time.Since(start), time.Minute)
	})
}

// A process dies during a rebuild, and another process completes it.
func TestRebuildsThatWereInterruptedComplete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for writes := range int64(10) {
			w := newClockHarness(t, 2)
			var sent atomic.Int64
			dying := clock.New(w.config(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if etcdfake.Writes(req) && sent.Add(1) > writes {
					return nil, etcdfake.ErrLost
				}
				return do()
			}))
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_ = dying.Open(ctx)
			cancel()
			dying.Close()
			c := w.open(nil)
			first, epoch, err := c.Take(t.Context(), 1)
			require.NoError(t, err)
			require.EqualValues(t, 2, first)
			require.EqualValues(t, 1, epoch)
			c.Close()
		}
	})
}
