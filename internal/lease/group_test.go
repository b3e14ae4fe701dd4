package lease

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const roundTrip = 2 * time.Millisecond

// openDistant starts a process whose transactions each take a round trip. It counts
// those that a member would commit: all but the ones that consist of ranges.
func (w *leaseHarness) openDistant(adjust ...func(*Config)) (*Lessor, *atomic.Int64) {
	commits := new(atomic.Int64)
	distant := func(cfg *Config) {
		cfg.KV = w.coordinator.Client(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			time.Sleep(roundTrip)
			return do()
		})
		for _, m := range cfg.Members {
			kv := m.KV
			m.KV = txnKV{txn: func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
				if slices.ContainsFunc(req.Success, func(op *pb.RequestOp) bool { return op.GetRequestRange() == nil }) {
					commits.Add(1)
				}
				time.Sleep(roundTrip)
				return kv.Txn(ctx, req)
			}}
		}
	}
	return w.open(nil, append(adjust, distant)...), commits
}

// overlapping calls f for the IDs from 1 to n, which begin one after another within
// half a round trip. It returns how long that took.
func overlapping(n int64, f func(id int64)) time.Duration {
	began := time.Now()
	var calls sync.WaitGroup
	for i := range n {
		calls.Go(func() {
			time.Sleep(time.Duration(i) * roundTrip / time.Duration(2*n))
			f(1 + i)
		})
	}
	calls.Wait()
	return time.Since(began)
}

// granting and revoking return functions for overlapping.
func granting(t *testing.T, l *Lessor) func(id int64) {
	return func(id int64) {
		_, _, err := l.Grant(t.Context(), id, 3600)
		assert.NoError(t, err)
	}
}

func revoking(t *testing.T, l *Lessor, want error) func(id int64) {
	return func(id int64) {
		_, err := l.Revoke(t.Context(), id)
		assert.ErrorIs(t, err, want)
	}
}

func TestOverlappingCallsShareEachCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const members, leases = 8, 20
		l, commits := newLeaseHarness(t, members).openDistant()
		overlapping(leases, granting(t, l))
		require.EqualValues(t, members, commits.Swap(0))
		require.Equal(t, leases, l.Cache().Count())
		overlapping(leases, revoking(t, l, nil))
		require.EqualValues(t, 2*members, commits.Load())
		require.True(t, l.Cache().Empty())
	})
}

// Calls that have failed before their steps leave nothing to wait for either.
func TestALoneCallWaitsForNoGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, _ := newLeaseHarness(t, 2).openDistant()
		granting(t, l)(7)
		_, _, err := l.Grant(t.Context(), 7, 60)
		require.ErrorIs(t, err, rpctypes.ErrGRPCLeaseExist)
		revoking(t, l, rpctypes.ErrGRPCLeaseNotFound)(8)

		require.Equal(t, 3*roundTrip, overlapping(1, granting(t, l)))
		require.Equal(t, 3*roundTrip, overlapping(1, revoking(t, l, nil)))
	})
}

func TestAStuckRevokeDelaysOneGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		l, _ := w.openDistant(func(cfg *Config) {
			cfg.Delete = func(ctx context.Context, _ []Attached) (int64, error) {
				<-ctx.Done()
				return 0, ctx.Err()
			}
		})
		granting(t, l)(7)
		w.attach(0, "a", 7)
		go revoking(t, l, context.Canceled)(7)
		time.Sleep(time.Second)
		for _, delay := range []time.Duration{maxGroupWait, 0} {
			granting(t, l)(1)
			require.Equal(t, 3*roundTrip+delay, overlapping(1, revoking(t, l, nil)))
		}
		l.Close()
		synctest.Wait()
	})
}

func TestGrantsDoNotWaitForRevokesOnAHungMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const leases = 10
		members, flaky := flakyMembers(3)
		l, _ := newLeaseHarness(t, 3).openDistant(flaky)
		overlapping(leases, granting(t, l))
		members[2].hang()
		var revokes sync.WaitGroup
		for id := range int64(leases) {
			revokes.Go(func() { revoking(t, l, nil)(1 + id) })
			took := overlapping(2, func(int64) { granting(t, l)(0) })
			assert.Less(t, took, 6*roundTrip+syncutil.MinStraggle)
		}
		members[2].heal()
		revokes.Wait()
	})
}

// A full member rejects the group's request, and then each of its writes.
func TestAFullMemberDoesNotSerializeAGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const leases = 50
		w := newLeaseHarness(t, 2)
		var full atomic.Bool
		l, _ := w.openDistant(w.fullMember(&full))
		overlapping(leases, granting(t, l))
		full.Store(true)
		require.Less(t, overlapping(leases, revoking(t, l, rpctypes.ErrGRPCNoSpace)), 15*roundTrip)
	})
}

func TestAFailedCompareFailsOnlyItsOwnRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const leases, changed = 20, 15
		w := newLeaseHarness(t, 1)
		l, _ := w.openDistant()
		overlapping(leases, granting(t, l))
		overlapping(leases, func(id int64) {
			key := fmt.Sprint("key", id)
			w.attach(0, key, id)
			rec, _ := l.Cache().Live(id)
			rec.Dead = id == changed
			keys, _, err := l.attached(t.Context(), 0, id, &rec, nil)
			if id == changed {
				assert.ErrorIs(t, err, errMoved)
			} else {
				assert.Equal(t, []Attached{{Key: []byte(key), Rev: 10}}, keys)
			}
		})
	})
}
