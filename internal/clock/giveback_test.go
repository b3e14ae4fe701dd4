package clock_test

import (
	"context"
	"slices"
	"strings"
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
)

// whileSpace is an etcd that refuses, once it is full, what etcd refuses then: transactions with a put on any branch.
func whileSpace(full *atomic.Bool) etcdfake.Interceptor {
	return func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		txn, _ := req.(*pb.TxnRequest)
		puts := func(op *pb.RequestOp) bool { return op.GetRequestPut() != nil }
		if full.Load() && (slices.ContainsFunc(txn.GetSuccess(), puts) || slices.ContainsFunc(txn.GetFailure(), puts)) {
			return nil, rpctypes.ErrGRPCNoSpace
		}
		return do()
	}
}

// Where the coordinator is out of space, nobody could count but the process that holds the clock. So it goes on, whyever it would give the clock
// back, and gives it back when there is space.
func TestTheClockIsKeptFromAFullCoordinator(t *testing.T) {
	for name, askedFirst := range map[string]bool{"it is not used": false, "another process has asked for it": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newClockHarness(t, 2)
				var a holds
				var full, lastOne atomic.Bool // there is space for one request that asks for the clock
				lastOne.Store(askedFirst)
				space := whileSpace(&full)
				core, logged := observer.New(zap.WarnLevel)
				cfg, others := w.holder(nil, &a), w.config(nil)
				others.Logger = zap.New(core)
				cfg.Coordinator = w.coordinator.Client(space)
				others.Coordinator = w.coordinator.Client(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					if wantsClock(req) && lastOne.CompareAndSwap(true, false) {
						full.Store(true) // first: the holder hears of the request before it is answered
						return do()
					}
					return space(ctx, req, do)
				})
				one, two := w.openConfig(cfg), w.openConfig(others)
				last := takeUntil(t, one, func() bool { return a.taken.Load() == 1 })
				full.Store(!askedFirst)
				asked := make(chan int64, 1)
				go func() {
					first, epoch, err := two.Take(within(t), 1)
					require.NoError(t, err)
					require.EqualValues(t, 1, epoch)
					asked <- first
				}()
				time.Sleep(10 * time.Second)
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				first, _, err := one.Take(ctx, 1)
				require.NoError(t, err)
				require.Equal(t, last+1, first)
				full.Store(false)
				require.Equal(t, first+1, <-asked)
				require.Zero(t, logged.FilterMessageSnippet("epoch is ended").Len())
			})
		})
	}
}

func wantsClock(req proto.Message) bool {
	txn, ok := req.(*pb.TxnRequest)
	return ok && strings.HasSuffix(string(txn.Success[0].GetRequestPut().GetKey()), "wanted")
}

// The coordinator is silent, or fails, for a while just when the clock is asked for. That is not the holder's fault, and its epoch goes on.
func TestASilentCoordinatorEndsNoHold(t *testing.T) {
	for fails, outage := range map[bool]time.Duration{false: time.Second, true: 450 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			w := newClockHarness(t, 2)
			var a holds
			var asked atomic.Pointer[time.Time]
			silent := func(d time.Duration) pb.KVClient {
				return w.coordinator.Client(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					switch at, now := asked.Load(), time.Now(); {
					case at == nil && wantsClock(req):
						asked.Store(&now)
					case at == nil:
					case fails && now.Sub(*at) < d:
						return nil, rpctypes.ErrGRPCNoLeader
					default:
						time.Sleep(time.Until(at.Add(d)))
					}
					return do()
				})
			}
			cfg, others := w.holder(nil, &a), w.config(nil)
			cfg.Coordinator, others.Coordinator = silent(outage+100*time.Millisecond), silent(outage)
			one, two := w.openConfig(cfg), w.openConfig(others)
			last := takeUntil(t, one, func() bool { return a.taken.Load() == 1 })
			first, epoch, err := two.Take(within(t), 1)
			time.Sleep(time.Second) // for what is still on its way
			require.NoError(t, err)
			require.EqualValues(t, 1, epoch)
			require.Equal(t, last+1, first)
		})
	}
}

// The coordinator goes away for good just when the clock is asked for. The caller is told why, and nobody asks on after it has left.
func TestTheCoordinatorFailsWhileTheClockIsWanted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holds
		var cut, down atomic.Bool
		var requests atomic.Int64
		one := w.openConfig(w.holder(unless(&cut), &a))
		others := w.config(nil)
		others.Coordinator = w.coordinator.Client(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if requests.Add(1); down.Load() {
				return nil, rpctypes.ErrGRPCNoLeader
			}
			down.Store(wantsClock(req))
			return do()
		})
		two := w.openConfig(others)
		takeUntil(t, one, func() bool { return a.taken.Load() == 1 })
		cut.Store(true)

		short, cancel := context.WithTimeout(t.Context(), 30*time.Second)
		defer cancel()
		_, _, err := two.Take(short, 1)
		require.ErrorContains(t, err, "no leader")
		require.False(t, two.Available())
		time.Sleep(time.Minute)
		before := requests.Load()
		time.Sleep(time.Minute)
		require.Equal(t, before, requests.Load())
	})
}

// An answer to the giving back that comes when the coordinator has lost its data, and has a new clock, says nothing of that.
func TestTheClockIsGivenBackInAnEpochThatIsOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holds
		core, logged := observer.New(zap.ErrorLevel)
		answer := newHold(func(req proto.Message) bool { return changesHands(req, `"held":false`) })
		cfg := w.holder(nil, &a)
		cfg.Coordinator, cfg.Logger = w.coordinator.Client(answer.intercept), zap.New(core)
		one, two := w.openConfig(cfg), w.open(nil)
		takeUntil(t, one, func() bool { return a.taken.Load() == 1 })
		answer.armed.Store(true)
		_, _, err := two.Take(within(t), 1)
		require.NoError(t, err)
		<-answer.reached
		w.coordinator.Wipe()
		for _, c := range []*clock.Clock{two, one} {
			_, epoch, err := c.Read(within(t))
			require.NoError(t, err)
			require.EqualValues(t, 2, epoch)
		}
		answer.release()
		synctest.Wait()
		require.Empty(t, logged.All())
	})
}

// Members that are slow to prove a hold may do so when its epoch is over, and the process holds the clock of the next one.
func TestALateProofIsNotOfTheNextHold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 8)
		var a holds
		var proofs atomic.Int64
		c := w.openConfig(w.holder(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			end, _ := ctx.Deadline()
			if readsFence(req) && time.Until(end) <= 250*time.Millisecond && proofs.Add(1) < 8 {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return do()
		}, &a))
		takeUntil(t, c, func() bool { return a.taken.Load() == 1 })
		reading := c.StartRead(t.Context())
		synctest.Wait()
		w.coordinator.Wipe()
		for ; a.taken.Load() < 2; time.Sleep(5 * time.Millisecond) {
			_, _, err := c.Take(within(t), 1)
			require.NoError(t, err)
		}
		require.Less(t, proofs.Load(), int64(8))
		_, epoch, err := reading.Wait(within(t))
		require.NoError(t, err)
		require.EqualValues(t, 2, epoch)
		w.coordinator.SetDown(true)
		_, _, err = c.Take(within(t), 1)
		require.NoError(t, err)
	})
}
