package clock_test

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// hanging loses some requests and some answers in silence: whoever waits for them waits until its own end.
type hanging struct {
	requests, answers float64 // how many of them
}

func (h hanging) intercept(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
	time.Sleep(rand.N(4 * time.Millisecond))
	if rand.Float64() < h.requests {
		<-ctx.Done()
		return nil, etcdfake.ErrLost
	}
	resp, err := do()
	if rand.Float64() < h.answers {
		<-ctx.Done()
		return nil, etcdfake.ErrLost
	}
	if rand.Float64() < h.answers {
		time.Sleep(rand.N(time.Second)) // or it is very late
	}
	return resp, err
}

// A coordinator of which some servers hang costs callers a moment, not the time that a request may take.
func TestLateAddsAreSentBeside(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, ctx := newClockHarness(t, 1), within(t)
		var ended lastStamp
		all := newIssued()
		cfg := w.config(nil)
		cfg.Coordinator = w.coordinator.Client(hanging{0.1, 0.1}.intercept)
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
					require.Greater(t, first, before, "a stamp is not above one that was taken before")
					ended.raise(first + 2)
					all.add(first, 3, epoch)
					require.Less(t, time.Since(start), 9*time.Second, "a request may take 10 s")
				}
			})
		}
		wg.Wait()
		require.Empty(t, all.twice)
		require.Len(t, all.epochs, 1, "the clock was rebuilt")
	})
}

// Where one of the coordinator's servers hangs, the clock changes hands all the same.
func TestAServerHangsWhileTheClockChangesHands(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holds
		var hangs atomic.Bool
		var sent atomic.Int64
		cfg := w.holder(nil, &a)
		cfg.SingleServer = false
		cfg.Coordinator = w.coordinator.Client(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if hangs.Load() && etcdfake.Writes(req) && sent.Add(1)%2 == 1 { // it has every other turn
				<-ctx.Done()
				return nil, etcdfake.ErrLost
			}
			return do()
		})
		one, two := w.openConfig(cfg), w.openConfig(cfg)
		last := takeUntil(t, one, func() bool { return a.taken.Load() == 1 })
		hangs.Store(true)
		begin := time.Now()
		first, epoch, err := two.Take(within(t), 1)
		require.NoError(t, err)
		require.EqualValues(t, 1, epoch)
		require.Equal(t, last+1, first)
		require.Less(t, time.Since(begin), time.Second)
	})
}
