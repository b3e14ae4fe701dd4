package lease

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// fullMember makes the last member reject writes that need space while full is
// set. Like etcd 3.7.0, it overlooks nested puts.
func (w *leaseHarness) fullMember(full *atomic.Bool) func(*Config) {
	last := len(w.members) - 1
	return func(cfg *Config) {
		kv, remove := cfg.Members[last].KV, cfg.Delete
		cfg.Members[last].KV = txnKV{txn: func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
			isPut := func(op *pb.RequestOp) bool { return op.GetRequestPut() != nil }
			if full.Load() && slices.ContainsFunc(slices.Concat(req.Success, req.Failure), isPut) {
				return nil, rpctypes.ErrGRPCNoSpace
			}
			return kv.Txn(ctx, req)
		}}
		cfg.Delete = func(ctx context.Context, keys []Attached) (int64, error) {
			if full.Load() && slices.ContainsFunc(keys, func(k Attached) bool { return w.members[last].Get(string(k.Key)) != nil }) {
				return 0, rpctypes.ErrGRPCNoSpace
			}
			return remove(ctx, keys)
		}
	}
}

// Leases are granted and reaped on the other members, as when a member is
// unavailable. Revoke reports why it could not finish.
func TestLeasesWhileAMemberIsFull(t *testing.T) {
	for name, marked := range map[string]bool{"before it ends": false, "when it is marked": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newLeaseHarness(t, 3)
				var full atomic.Bool
				l := w.open(nil, w.fullMember(&full))
				w.follow(l)
				l.Run()
				_, _, err := l.Grant(t.Context(), 7, 60)
				require.NoError(t, err)
				for i, key := range []string{"a", "b", "c"} {
					w.attach(i, key, 7)
				}
				if marked {
					rec, _ := l.Cache().Get(2, 7)
					rec.Dead = true
					etcdfake.Seed(t, w.members[2], format.LeaseKey(7), rec.Encode())
				}
				full.Store(true)
				id, _, err := l.Grant(t.Context(), 0, 60)
				require.NoError(t, err)
				require.Equal(t, 2, w.records(id))

				_, err = l.Revoke(t.Context(), 7)
				require.ErrorIs(t, err, rpctypes.ErrGRPCNoSpace)
				require.Nil(t, w.members[0].Get("a"))
				require.Nil(t, w.members[1].Get("b"))
				require.NotNil(t, w.members[2].Get("c"))
				require.Equal(t, 3, w.records(7), "dead records must remain until all keys are deleted")
				full.Store(false)
				time.Sleep(time.Minute)
				require.Nil(t, w.members[2].Get("c"))
				require.Zero(t, w.records(7))
			})
		})
	}
}

// The grant fails, as it does in etcd.
func TestGrantFailsWhenAllMembersAreFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 1)
		var full atomic.Bool
		full.Store(true)
		_, _, err := w.open(nil, w.fullMember(&full)).Grant(t.Context(), 0, 60)
		require.ErrorIs(t, err, rpctypes.ErrNoSpace)
	})
}

func TestFullMemberRefusesABatchOfGrants(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		var full atomic.Bool
		full.Store(true)
		l, _ := w.openDistant(w.fullMember(&full))
		before := w.members[1].Revision()
		grant := granting(t, l)
		overlapping(50, func(int64) { grant(0) })
		require.Equal(t, before, w.members[1].Revision())
	})
}
