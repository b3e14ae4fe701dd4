package clock_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

// holder returns the configuration of a process that may hold the clock. It
// counts ownership changes in held.
func (w *clockHarness) holder(via etcdfake.Interceptor, held *holdCounts) clock.Config {
	cfg := w.config(via)
	cfg.Watches = w.watches(w.coordinator)
	cfg.Hooks.Held = func(now bool) {
		if now {
			held.acquired.Add(1)
		} else {
			held.released.Add(1)
		}
	}
	cfg.Hooks.Revoked = func() { held.revoked.Add(1) }
	return cfg
}

func (w *clockHarness) watches(s *etcdfake.Server) pb.WatchClient {
	cli, stop, err := s.Dial(nil)
	require.NoError(w.t, err)
	w.t.Cleanup(stop)
	return pb.NewWatchClient(cli.ActiveConnection())
}

// dropWhile drops all requests while cut is set.
func dropWhile(cut *atomic.Bool) etcdfake.Interceptor {
	return func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if cut.Load() {
			return nil, etcdfake.ErrLost
		}
		return do()
	}
}

type holdCounts struct{ acquired, released, revoked atomic.Int64 }

// takeUntil allocates a stamp every few milliseconds until done returns true,
// and returns the last stamp.
func takeUntil(t *testing.T, c *clock.Clock, done func() bool) (last int64) {
	for !done() {
		first, _, err := c.Take(testContext(t), 1)
		require.NoError(t, err)
		require.True(t, last == 0 || first == last+1, "%d follows %d", first, last)
		last = first
		time.Sleep(5 * time.Millisecond)
	}
	return last
}

func TestSingleWriterHoldsClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a, b holdCounts
		one, two := w.openConfig(w.holder(nil, &a)), w.openConfig(w.holder(nil, &b))
		last := takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })

		w.coordinator.SetDown(true) // the holder does not need it
		first, epoch, err := one.Take(testContext(t), 5)
		require.NoError(t, err)
		require.Equal(t, last+1, first)
		require.EqualValues(t, 1, epoch)
		now, _, err := one.Read(testContext(t))
		require.NoError(t, err)
		require.Equal(t, last+5, now)
		require.True(t, w.commit(0, epoch, first+1))
		w.coordinator.SetDown(false)

		now, _, err = two.Read(testContext(t)) // a read does not request the clock
		require.NoError(t, err)
		require.Equal(t, first+1, now, "want the highest committed stamp")
		require.Zero(t, a.released.Load())

		next, epoch, err := two.Take(testContext(t), 1)
		require.NoError(t, err)
		require.Equal(t, last+6, next)
		require.EqualValues(t, 1, epoch, "a release must keep the epoch")
		require.EqualValues(t, 1, a.released.Load())
		first, _, err = one.Take(testContext(t), 1)
		require.NoError(t, err)
		require.Equal(t, next+1, first)
	})
}

func TestIdleHolderReleasesClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var h holdCounts
		c := w.openConfig(w.holder(nil, &h))
		last := takeUntil(t, c, func() bool { return h.acquired.Load() == 1 })
		time.Sleep(5 * time.Second)
		require.Zero(t, h.released.Load(), "a short pause must not release the clock")
		time.Sleep(15 * time.Second)
		require.EqualValues(t, 1, h.released.Load())
		now, _, err := w.open(nil).Read(testContext(t))
		require.NoError(t, err)
		require.Equal(t, last, now)
	})
}

func TestClockIsReleasedWhenMemberIsUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var h holdCounts
		c, other := w.openConfig(w.holder(nil, &h)), w.open(nil)
		takeUntil(t, c, func() bool { return h.acquired.Load() == 1 })
		w.members[1].SetDown(true)
		last := takeUntil(t, c, func() bool { return h.released.Load() == 1 })
		c.Close() // the former holder is not needed
		first, _, err := other.Take(testContext(t), 1)
		require.NoError(t, err)
		require.Equal(t, last+1, first)
	})
}

func TestCloseReleasesClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var h holdCounts
		c, other := w.openConfig(w.holder(nil, &h)), w.open(nil)
		last := takeUntil(t, c, func() bool { return h.acquired.Load() == 1 })
		c.Close()
		first, epoch, err := other.Take(testContext(t), 1)
		require.NoError(t, err)
		require.Equal(t, last+1, first)
		require.EqualValues(t, 1, epoch)
	})
}

// An unreachable holder loses the clock through a new epoch. Its later reads
// and allocations use the new epoch.
func TestUnreachableHolderIsRevoked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a, b holdCounts
		cfg, cut := w.holder(nil, &a), new(atomic.Bool)
		cfg.Watches = w.watches(etcdfake.New(1)) // it misses requests for the clock
		cfg.Coordinator = w.coordinator.Client(dropWhile(cut))
		one, two := w.openConfig(cfg), w.openConfig(w.holder(nil, &b))
		last := takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
		require.True(t, w.commit(0, 1, last))
		cut.Store(true)

		first, epoch, err := two.Take(testContext(t), 1)
		require.NoError(t, err)
		require.EqualValues(t, 2, epoch)
		require.Equal(t, last+1, first)
		require.EqualValues(t, 1, b.revoked.Load())
		require.True(t, w.commit(1, epoch, first))

		go func() {
			time.Sleep(time.Second)
			cut.Store(false)
		}()
		now, epoch, err := one.Read(testContext(t))
		require.NoError(t, err)
		require.EqualValues(t, 2, epoch, "read the clock of an old epoch")
		require.GreaterOrEqual(t, now, first)
		next, _, err := one.Take(testContext(t), 1)
		require.NoError(t, err)
		require.Greater(t, next, first)
	})
}

// A holder stops allocating when it sends the release, however long the
// response takes.
func TestHolderStopsAllocatingBeforeRelease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		reply := newResponseGate(func(req proto.Message) bool { return setsOwnership(req, `"held":false`) })
		cfg := w.holder(nil, &a)
		cfg.Coordinator = w.coordinator.Client(reply.intercept)
		one, two := w.openConfig(cfg), w.open(nil)
		last := takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
		reply.armed.Store(true)
		first, _, err := two.Take(testContext(t), 1)
		require.NoError(t, err)
		require.Equal(t, last+1, first)
		<-reply.reached
		_, _, err = one.Read(testContext(t))
		require.NoError(t, err, "members must serve the read")
		time.AfterFunc(time.Second, reply.release)
		next, _, err := one.Take(testContext(t), 1)
		require.NoError(t, err)
		require.Equal(t, first+1, next)
	})
}

// setsOwnership reports whether req writes an ownership record that contains
// field.
func setsOwnership(req proto.Message, field string) bool {
	txn, ok := req.(*pb.TxnRequest)
	return ok && len(txn.Success) > 0 && strings.Contains(string(txn.Success[0].GetRequestPut().GetValue()), field)
}

// An acquisition may succeed although its response is lost or is an
// out-of-space error. The process must discover that it holds the clock, and
// release it when it is closed or idle.
func TestAcquisitionWithLostResponseIsReleased(t *testing.T) {
	for _, reply := range []error{etcdfake.ErrLost, rpctypes.ErrGRPCNoSpace} {
		for _, end := range []func(c *clock.Clock){(*clock.Clock).Close, func(*clock.Clock) { time.Sleep(time.Minute) }} {
			synctest.Test(t, func(t *testing.T) {
				w := newClockHarness(t, 2)
				var a, b holdCounts
				var taken atomic.Bool
				cfg := w.holder(nil, &a)
				cfg.Coordinator = w.coordinator.Client(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					resp, err := do()
					if setsOwnership(req, `"held":true`) && taken.CompareAndSwap(false, true) {
						<-ctx.Done()
						return nil, reply
					}
					return resp, err
				})
				one, two := w.openConfig(cfg), w.openConfig(w.holder(nil, &b))
				last := takeUntil(t, one, taken.Load)
				end(one)
				first, epoch, err := two.Take(testContext(t), 1)
				require.NoError(t, err)
				require.Equal(t, last+1, first)
				require.EqualValues(t, 1, epoch)
				require.Zero(t, b.revoked.Load())
			})
		}
	}
}

// A process backs off if the coordinator keeps rejecting its acquisitions, for
// lack of space or for another reason.
func TestRejectedAcquisitionBacksOff(t *testing.T) {
	for _, first := range []error{rpctypes.ErrGRPCNoSpace, etcdfake.ErrLost} {
		synctest.Test(t, func(t *testing.T) {
			w := newClockHarness(t, 2)
			var asked atomic.Int64
			cfg := w.holder(nil, new(holdCounts))
			cfg.Coordinator = w.coordinator.Client(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				switch {
				case setsOwnership(req, `"held":true`):
					asked.Add(1)
					return nil, first
				case setsOwnership(req, `"held":false`):
					asked.Add(1)
					return nil, rpctypes.ErrGRPCNoSpace
				}
				return do()
			})
			c := w.openConfig(cfg)
			for start := time.Now(); time.Since(start) < time.Minute; time.Sleep(5 * time.Millisecond) {
				_, _, err := c.Read(testContext(t))
				require.NoError(t, err)
			}
			require.Positive(t, asked.Load())
			require.Less(t, asked.Load(), int64(20))
		})
	}
}

// The holder notices a request for the clock even if its watch is silent.
func TestHolderWithSilentWatchReleasesClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		cfg := w.holder(nil, &a)
		cfg.Watches = w.watches(etcdfake.New(1))
		one, two := w.openConfig(cfg), w.open(nil)
		last := takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
		first, epoch, err := two.Take(testContext(t), 1)
		require.NoError(t, err)
		require.Equal(t, last+1, first)
		require.EqualValues(t, 1, epoch)
	})
}

// Any one available member is enough for the holder's reads.
func TestAnyMemberConfirmsHold(t *testing.T) {
	for target := range 2 {
		synctest.Test(t, func(t *testing.T) {
			w := newClockHarness(t, 2)
			var a holdCounts
			c := w.openConfig(w.holder(nil, &a))
			last := takeUntil(t, c, func() bool { return a.acquired.Load() == 1 })
			w.coordinator.SetDown(true)
			w.members[target].SetDown(true)
			now, _, err := c.Read(testContext(t))
			require.NoError(t, err)
			require.Equal(t, last, now)
		})
	}
}

// While the clock is held, reads are served from members and from memory. They
// must not hide that the coordinator is unavailable.
func TestCoordinatorOutageIsReportedWhileClockIsHeld(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		core, logged := observer.New(zap.InfoLevel)
		cfg := w.holder(nil, &a)
		cfg.Logger = zap.New(core)
		one := w.openConfig(cfg)
		cfg = w.config(nil) // It has no monitor, which would end the hold.
		cfg.Logger = zap.New(core)
		clocks := []*clock.Clock{one, w.openConfig(cfg)}
		read := func() {
			for range 20 {
				for _, c := range clocks {
					_, _, err := c.Read(testContext(t))
					require.NoError(t, err)
				}
				time.Sleep(50 * time.Millisecond)
			}
		}
		takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
		read()
		w.coordinator.SetDown(true)
		for _, c := range clocks {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			require.Error(t, c.Ping(ctx))
			cancel()
		}
		read()
		for _, c := range clocks {
			require.False(t, c.Available())
		}
		require.Zero(t, logged.FilterMessageSnippet("responds again").Len())
		w.coordinator.SetDown(false)
		read()
		for _, c := range clocks {
			require.True(t, c.Available())
		}
		require.Equal(t, 2, logged.FilterMessageSnippet("does not respond").Len())
	})
}

// While another process holds the clock, members serve reads, even if a
// concurrent allocation is waiting for the coordinator.
func TestReadsDoNotWaitForTheClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		var hangs atomic.Bool
		cfg := w.config(etcdfake.Faults{MaxDelay: 10 * time.Millisecond}.Interceptor(t))
		cfg.Coordinator = w.coordinator.Client(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if hangs.Load() {
				<-ctx.Done()
				return nil, etcdfake.ErrLost
			}
			return do()
		})
		one, two := w.openConfig(w.holder(nil, &a)), w.openConfig(cfg)
		takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
		_, _, err := two.Read(testContext(t))
		require.NoError(t, err)
		hangs.Store(true)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		first := two.StartRead(ctx)
		synctest.Wait()
		second := two.StartRead(ctx) // queued behind the first
		go func() { _, _, _ = two.Take(ctx, 1) }()
		for _, r := range []clock.Reading{first, second} {
			_, _, err := r.Wait(ctx)
			require.NoError(t, err)
		}
	})
}

// Processes write and read in bursts over lossy networks while the coordinator
// is wiped at times. The clock is acquired, released and revoked throughout.
func TestRandomOwnershipChanges(t *testing.T) {
	var sum holdCounts
	for round := range 10 {
		t.Run(fmt.Sprint(round), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { runOwnershipChanges(t, &sum) })
		})
	}
	t.Logf("acquired %d times, released %d times, revoked %d times", sum.acquired.Load(), sum.released.Load(), sum.revoked.Load())
	require.Greater(t, sum.acquired.Load(), int64(10))
	require.Positive(t, sum.revoked.Load())
}

func runOwnershipChanges(t *testing.T, sum *holdCounts) {
	w := newClockHarness(t, 1+seed.N(t, 4))
	net := etcdfake.Faults{
		MaxDelay:    time.Duration(1+seed.N(t, 20)) * time.Millisecond,
		LoseRequest: 0.1 * seed.Rand(t).Float64() * seed.Rand(t).Float64(), LoseReply: 0.1 * seed.Rand(t).Float64() * seed.Rand(t).Float64(),
	}
	h := &history{issued: newIssued(), committed: map[int64]int64{}}
	wiping, stop := context.WithCancel(t.Context())
	var wiper, writers sync.WaitGroup
	if seed.N(t, 3) == 0 {
		wiper.Go(func() {
			for wiping.Err() == nil {
				time.Sleep(time.Duration(500+seed.N(t, 5000)) * time.Millisecond)
				w.coordinator.Wipe()
			}
		})
	}
	for range 2 + seed.N(t, 3) {
		cfg, cut := w.holder(net.Interceptor(t), sum), new(atomic.Bool)
		cfg.Highest = h.highest
		cfg.Coordinator = w.coordinator.Client(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			return dropWhile(cut)(ctx, req, func() (proto.Message, error) { return net.Interceptor(t)(ctx, req, do) })
		})
		if seed.N(t, 3) == 0 {
			cfg.Watches = w.watches(etcdfake.New(1)) // it misses requests for the clock
		}
		note := cfg.Hooks.Held
		cfg.Hooks.Held = func(now bool) {
			note(now)
			if now && seed.N(t, 2) == 0 { // partition the holder
				cut.Store(true)
				time.AfterFunc(time.Duration(seed.N(t, 5000))*time.Millisecond, func() { cut.Store(false) })
			}
		}
		c := w.openConfig(cfg)
		writers.Go(func() {
			for range 5 {
				time.Sleep(time.Duration(seed.N(t, 5000)) * time.Millisecond)
				h.burst(t, w, c)
			}
			if seed.N(t, 2) == 0 {
				c.Close()
			}
		})
	}
	writers.Wait()
	stop()
	wiper.Wait()
	h.check(t)
}

// burst allocates and commits stamps sequentially, with occasional reads.
func (h *history) burst(t *testing.T, w *clockHarness, c *clock.Clock) {
	for range 100 {
		before := h.highest()
		if seed.N(t, 4) == 0 {
			now, _, err := c.Read(testContext(t))
			require.NoError(t, err)
			require.GreaterOrEqual(t, now, before, "a read missed a committed stamp")
			continue
		}
		k := 1 + seed.Rand(t).Int64N(3)
		first, epoch, err := c.Take(testContext(t), k)
		require.NoError(t, err)
		h.add(first, k, epoch)
		stamp := first + seed.Rand(t).Int64N(k)
		if !w.commit(seed.N(t, len(w.members)), epoch, stamp) {
			_, err := c.Sync(testContext(t))
			require.NoError(t, err)
			continue
		}
		require.Greater(t, stamp, before, "a stamp is below one that committed before its allocation")
		h.recordCommit(epoch, stamp)
	}
}
