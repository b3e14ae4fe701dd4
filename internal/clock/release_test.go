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

// rejectWhenFull imitates an etcd that is out of space. While full is set, it
// rejects transactions with a put in either branch.
func rejectWhenFull(full *atomic.Bool) etcdfake.Interceptor {
	return func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		txn, _ := req.(*pb.TxnRequest)
		puts := func(op *pb.RequestOp) bool { return op.GetRequestPut() != nil }
		if full.Load() && (slices.ContainsFunc(txn.GetSuccess(), puts) || slices.ContainsFunc(txn.GetFailure(), puts)) {
			return nil, rpctypes.ErrGRPCNoSpace
		}
		return do()
	}
}

// While the coordinator is out of space, only the holder can allocate. So it
// keeps the clock, whatever its reason to release it, until there is space.
func TestClockIsNotReleasedToFullCoordinator(t *testing.T) {
	for name, askedFirst := range map[string]bool{"the clock is idle": false, "another process requested the clock": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newClockHarness(t, 2)
				var a holdCounts
				var full, lastOne atomic.Bool // lastOne leaves space for one request for the clock.
				lastOne.Store(askedFirst)
				space := rejectWhenFull(&full)
				core, logged := observer.New(zap.WarnLevel)
				cfg, others := w.holder(nil, &a), w.config(nil)
				others.Logger = zap.New(core)
				cfg.Coordinator = w.coordinator.Client(space)
				others.Coordinator = w.coordinator.Client(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					if requestsClock(req) && lastOne.CompareAndSwap(true, false) {
						// Set it first: the holder sees the request before do
						// returns.
						full.Store(true)
						return do()
					}
					return space(ctx, req, do)
				})
				one, two := w.openConfig(cfg), w.openConfig(others)
				last := takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
				full.Store(!askedFirst)
				asked := make(chan int64, 1)
				go func() {
					first, epoch, err := two.Take(testContext(t), 1)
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
				require.Zero(t, logged.FilterMessageSnippet("revoked the hold").Len())
			})
		})
	}
}

func requestsClock(req proto.Message) bool {
	txn, ok := req.(*pb.TxnRequest)
	return ok && strings.HasSuffix(string(txn.Success[0].GetRequestPut().GetKey()), "wanted")
}

// The coordinator hangs or fails briefly just as the clock is requested. The
// holder is not at fault, so its epoch continues.
func TestCoordinatorOutageDoesNotRevokeHold(t *testing.T) {
	for fails, outage := range map[bool]time.Duration{false: time.Second, true: 450 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			w := newClockHarness(t, 2)
			var a holdCounts
			var asked atomic.Pointer[time.Time]
			silent := func(d time.Duration) pb.KVClient {
				return w.coordinator.Client(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					switch at, now := asked.Load(), time.Now(); {
					case at == nil && requestsClock(req):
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
			last := takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
			first, epoch, err := two.Take(testContext(t), 1)
			time.Sleep(time.Second) // wait for requests in flight
			require.NoError(t, err)
			require.EqualValues(t, 1, epoch)
			require.Equal(t, last+1, first)
		})
	}
}

// The coordinator fails permanently just as the clock is requested. The caller
// gets the cause, and the retries stop once it has returned.
func TestCoordinatorFailsWhileClockIsRequested(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		var cut, down atomic.Bool
		var requests atomic.Int64
		one := w.openConfig(w.holder(dropWhile(&cut), &a))
		others := w.config(nil)
		others.Coordinator = w.coordinator.Client(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if requests.Add(1); down.Load() {
				return nil, rpctypes.ErrGRPCNoLeader
			}
			down.Store(requestsClock(req))
			return do()
		})
		two := w.openConfig(others)
		takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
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

// A response to a release is ignored if it arrives after the coordinator has
// lost its data and the clock has been rebuilt.
func TestReleaseResponseFromOldEpochIsIgnored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 2)
		var a holdCounts
		core, logged := observer.New(zap.ErrorLevel)
		reply := newResponseGate(func(req proto.Message) bool { return setsOwnership(req, `"held":false`) })
		cfg := w.holder(nil, &a)
		cfg.Coordinator, cfg.Logger = w.coordinator.Client(reply.intercept), zap.New(core)
		one, two := w.openConfig(cfg), w.open(nil)
		takeUntil(t, one, func() bool { return a.acquired.Load() == 1 })
		reply.armed.Store(true)
		_, _, err := two.Take(testContext(t), 1)
		require.NoError(t, err)
		<-reply.reached
		w.coordinator.Wipe()
		for _, c := range []*clock.Clock{two, one} {
			_, epoch, err := c.Read(testContext(t))
			require.NoError(t, err)
			require.EqualValues(t, 2, epoch)
		}
		reply.release()
		synctest.Wait()
		require.Empty(t, logged.All())
	})
}

// A slow member may confirm a hold after its epoch has ended. That must not
// affect the process's hold in the next epoch.
func TestLateConfirmationDoesNotAffectNextHold(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newClockHarness(t, 1)
		var a holdCounts
		var armed atomic.Bool
		confirm := make(chan struct{})
		c := w.openConfig(w.holder(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if readsFence(req) && armed.CompareAndSwap(true, false) {
				<-confirm
			}
			return do()
		}, &a))
		takeUntil(t, c, func() bool { return a.acquired.Load() == 1 })
		armed.Store(true)
		reading := c.StartRead(t.Context())
		synctest.Wait()
		require.False(t, armed.Load())
		w.coordinator.Wipe()
		for ; a.acquired.Load() < 2; time.Sleep(5 * time.Millisecond) {
			_, _, err := c.Take(testContext(t), 1)
			require.NoError(t, err)
		}
		close(confirm)
		_, epoch, err := reading.Wait(testContext(t))
		require.NoError(t, err)
		require.EqualValues(t, 2, epoch)
		w.coordinator.SetDown(true)
		_, _, err = c.Take(testContext(t), 1)
		require.NoError(t, err)
	})
}
