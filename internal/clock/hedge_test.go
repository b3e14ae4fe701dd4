package clock_test

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

// hanging silently drops some requests and responses, so their callers block
// until their contexts end.
type hanging struct {
	t                   *testing.T
	requests, responses float64 // probabilities
}

func (h hanging) intercept(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
	time.Sleep(seed.N(h.t, 4*time.Millisecond))
	if seed.Rand(h.t).Float64() < h.requests {
		<-ctx.Done()
		return nil, etcdfake.ErrLost
	}
	resp, err := do()
	if seed.Rand(h.t).Float64() < h.responses {
		<-ctx.Done()
		return nil, etcdfake.ErrLost
	}
	if seed.Rand(h.t).Float64() < h.responses {
		time.Sleep(seed.N(h.t, time.Second)) // a very late response
	}
	return resp, err
}

// If some of the coordinator's servers hang, callers are delayed briefly, and
// not for the whole request timeout.
func TestSlowAllocationsAreHedged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, ctx := newClockHarness(t, 1), testContext(t)
		var ended lastStamp
		all := newIssued()
		cfg := w.config(nil)
		cfg.Coordinator = w.coordinator.Client(hanging{t, 0.1, 0.1}.intercept)
		cfg.SingleServer = false
		cfg.Highest = ended.get
		cfg.Unused = func(first, k, epoch int64) { all.add(first, k, epoch) }
		c := w.openConfig(cfg)
		var wg sync.WaitGroup
		for range 6 {
			wg.Go(func() {
				for range 40 {
					before, start := ended.get(), time.Now()
					first, epoch, err := c.Take(ctx, 3)
					require.NoError(t, err)
					require.Greater(t, first, before, "a stamp is not above an earlier one")
					ended.raise(first + 2)
					all.add(first, 3, epoch)
					require.Less(t, time.Since(start), 9*time.Second, "must not wait for the 10 s request timeout")
				}
			})
		}
		wg.Wait()
		require.Empty(t, all.twice)
		require.Len(t, all.epochs, 1, "the clock was rebuilt")
	})
}

// Ownership changes even while one of the coordinator's servers hangs.
func TestOwnershipChangesWhileServerHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		var hangs atomic.Bool
		var sent atomic.Int64
		cfg := w.holder(nil, &a)
		cfg.SingleServer = false
		cfg.Coordinator = w.coordinator.Client(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if hangs.Load() && etcdfake.Writes(req) && sent.Add(1)%2 == 1 { // round robin over two servers
				<-ctx.Done()
				return nil, etcdfake.ErrLost
			}
			return do()
		})
		one, two := w.openConfig(cfg), w.openConfig(cfg)
		last := takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
		hangs.Store(true)
		begin := time.Now()
		first, epoch, err := two.Take(testContext(t), 1)
		require.NoError(t, err)
		require.EqualValues(t, 1, epoch)
		require.Equal(t, last+1, first)
		require.Less(t, time.Since(begin), time.Second)
	})
}
