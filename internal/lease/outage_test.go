package lease

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"go.uber.org/zap/zaptest/observer"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// flakyCoordinator fails to open streams while it is down.
type flakyCoordinator struct {
	*fakeCoordinator
	down  atomic.Bool
	opens atomic.Int64
}

func (r *flakyCoordinator) LeaseKeepAlive(ctx context.Context, opts ...grpc.CallOption) (pb.Lease_LeaseKeepAliveClient, error) {
	r.opens.Add(1)
	if r.down.Load() {
		return nil, errors.New("refused")
	}
	return r.fakeCoordinator.LeaseKeepAlive(ctx, opts...)
}

// An outage is logged once, however often the stream fails to open.
func TestOutageIsLoggedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		core, logs := observer.New(zapcore.InfoLevel)
		rn, c := openRenewer(t)
		r := &flakyCoordinator{fakeCoordinator: c}
		rn.lease, rn.log = r, zap.New(core)
		c.setResponding(true)
		renew := func() (responded bool) {
			rn.started(7, time.Now(), 3600)
			rn.add(t.Context(), 7, func(int64, error) { responded = true })
			synctest.Wait()
			return responded
		}
		require.True(t, renew())
		for outage := range 2 {
			s, _ := c.last()
			r.down.Store(true)
			close(s.broken)
			before := r.opens.Load()
			time.Sleep(time.Minute)
			require.Greater(t, r.opens.Load()-before, int64(100))
			require.Equal(t, outage+1, logs.FilterMessageSnippet("keep-alive stream failed").Len())
			require.Equal(t, outage, logs.FilterMessageSnippet("keep-alive stream has recovered").Len())
			r.down.Store(false)
			time.Sleep(time.Second)
			require.True(t, renew())
			require.Equal(t, outage+1, logs.FilterMessageSnippet("keep-alive stream has recovered").Len())
		}
		require.Equal(t, 4, logs.Len())
	})
}

// If uncached leases cannot be renewed, every caller gets the error, but it is
// logged once.
func TestUnknownLeasesThatCannotBeRenewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		core, logs := observer.New(zapcore.InfoLevel)
		w := newLeaseHarness(t, 1)
		var rejected atomic.Bool
		l := w.open(nil, func(cfg *Config) {
			cfg.Logger = zap.New(core)
			cfg.KV = w.coordinator.Client(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if rejected.Load() {
					return nil, rpctypes.ErrGRPCPermissionDenied
				}
				return do()
			})
		})
		for outage := range 2 {
			rejected.Store(true)
			var results atomic.Int64
			for range 10 {
				for id := range int64(5) {
					l.Renew(t.Context(), 7+id, func(_ int64, err error) {
						require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
						results.Add(1)
					})
				}
				time.Sleep(time.Second)
			}
			require.EqualValues(t, 50, results.Load())
			require.Equal(t, outage+1, logs.FilterMessageSnippet("failed to renew a lease").Len())
			rejected.Store(false)
			responded := int64(-1)
			l.Renew(t.Context(), 7, func(ttl int64, _ error) { responded = ttl })
			synctest.Wait()
			require.Zero(t, responded)
			require.Equal(t, outage+1, logs.FilterMessageSnippet("renewed again").Len())
		}
	})
}

// closedClock is the clock of an engine that a change of the topology has superseded.
type closedClock struct {
	*leaseHarness
	syncs atomic.Int64
}

func (c *closedClock) Sync(context.Context) (int64, error) {
	c.syncs.Add(1)
	return 0, clock.ErrClosed
}

// Such an engine's lessor lives until the next engine has opened. That is no outage.
func TestReaperEndsWithItsClock(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		core, logs := observer.New(zapcore.WarnLevel)
		w := newLeaseHarness(t, 1)
		closed := &closedClock{leaseHarness: w}
		l := w.open(nil, func(cfg *Config) {
			cfg.Logger = zap.New(core)
			cfg.Clock = closed
			cfg.Retired = func() bool { return closed.syncs.Load() > 0 }
		})
		l.stopper.Spawn(l.runReaper)
		etcdfake.Seed(t, w.coordinator, epochKey, []byte("6"))
		time.Sleep(5 * reconcileInterval)
		require.Empty(t, logs.All())
		require.EqualValues(t, 1, closed.syncs.Load())
	})
}

// rejectingTimers rejects streams while reason is set, either when they are
// opened or when they are read.
type rejectingTimers struct {
	*timers
	opens  bool
	reason atomic.Pointer[error]
}

func (f *rejectingTimers) LeaseKeepAlive(ctx context.Context, opts ...grpc.CallOption) (pb.Lease_LeaseKeepAliveClient, error) {
	reason := f.reason.Load()
	if reason == nil {
		return f.timers.LeaseKeepAlive(ctx, opts...)
	}
	if f.opens {
		return &rejectedStream{reason: *reason}, nil
	}
	return nil, *reason
}

type rejectedStream struct {
	pb.Lease_LeaseKeepAliveClient
	reason error
}

func (f *rejectedStream) Send(*pb.LeaseKeepAliveRequest) error      { return nil }
func (f *rejectedStream) Recv() (*pb.LeaseKeepAliveResponse, error) { return nil, f.reason }

// A keep-alive for a cached lease returns the coordinator's rejection, and
// waits out transient errors.
func TestRejectedKeepAlives(t *testing.T) {
	for name, opens := range map[string]bool{"when the stream is opened": false, "when the stream is read": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w, c := newLeaseHarness(t, 1), &fakeCoordinator{responding: true}
				w.timers.renewals = c
				f := &rejectingTimers{timers: w.timers, opens: opens}
				l := w.open(nil, func(cfg *Config) { cfg.Lease = f })
				for id := range int64(3) {
					_, _, err := l.Grant(t.Context(), 1+id, 3600)
					require.NoError(t, err)
				}
				results := make(chan error, 10)
				ask := func() {
					for id := range int64(3) {
						l.Renew(t.Context(), 1+id, func(_ int64, err error) { results <- err })
					}
				}
				rejection, lost := rpctypes.ErrGRPCPermissionDenied, status.Error(codes.Unknown, "not a primary lessor")
				f.reason.Store(&rejection)
				ask()
				time.Sleep(time.Minute)
				require.Len(t, results, 3)
				for range 3 {
					err := <-results
					require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
					require.ErrorAs(t, err, new(*wire.Error))
				}
				f.reason.Store(&lost)
				ask()
				time.Sleep(time.Minute)
				require.Empty(t, results)
				f.reason.Store(nil)
				for range 3 {
					require.NoError(t, <-results)
				}
			})
		})
	}
}

// A keep-alive for an ended lease waits out transient errors of the reaping,
// and returns the others.
func TestKeepAliveOfALeaseThatCannotBeReaped(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 1)
		fails := []error{rpctypes.ErrGRPCNoLeader, rpctypes.ErrGRPCNoSpace, rpctypes.ErrGRPCTimeout}
		l := w.open(nil, func(cfg *Config) {
			cfg.Delete = func(_ context.Context, keys []Attached) (int64, error) {
				if len(fails) == 0 {
					return 1, w.remove(keys)
				}
				err := fails[0]
				fails = fails[1:]
				return 0, err
			}
		})
		etcdfake.Seed(t, w.members[0], format.LeaseKey(7), liveRecord(1000, 60).Encode())
		w.attach(0, "k", 7)
		for _, want := range []error{rpctypes.ErrGRPCNoSpace, nil} {
			results := make(chan error, 1)
			l.Renew(t.Context(), 7, func(ttl int64, err error) {
				require.Zero(t, ttl)
				results <- err
			})
			require.ErrorIs(t, <-results, want)
		}
		require.Empty(t, fails)
		require.Zero(t, w.records(7))
	})
}

// Keep-alives whose clients have canceled do not accumulate while the
// coordinator is silent.
func TestAbandonedKeepAlives(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, c := newLeaseHarness(t, 1), &fakeCoordinator{}
		var down atomic.Bool
		w.timers.renewals = c
		l := w.open(nil, func(cfg *Config) {
			cfg.KV = w.coordinator.Client(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if down.Load() {
					return nil, rpctypes.ErrGRPCTimeout
				}
				return do()
			})
		})
		_, _, err := l.Grant(t.Context(), 7, 3600)
		require.NoError(t, err)
		down.Store(true)
		var results [2]atomic.Int64
		for range 500 {
			ctx, leave := context.WithCancel(t.Context())
			for i := range results { // one lease is cached, the other is not
				l.Renew(ctx, 7+int64(i), func(int64, error) { results[i].Add(1) })
			}
			time.Sleep(500 * time.Millisecond)
			leave()
		}
		down.Store(false)
		c.setResponding(true)
		time.Sleep(2 * renewTimeout)
		for i := range results {
			require.Positive(t, results[i].Load())
			require.Less(t, results[i].Load(), int64(50))
		}
	})
}
