package lease

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// recordGate delays the first put of a lease record until release is closed.
type recordGate struct{ reached, release chan struct{} }

func newRecordGate() *recordGate { return &recordGate{make(chan struct{}), make(chan struct{})} }

func (h *recordGate) intercept(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
	txn, ok := req.(*pb.TxnRequest)
	if ok && len(txn.Success) == 1 && format.KindOf(txn.Success[0].GetRequestPut().GetKey()) == format.KindLease {
		select {
		case <-h.reached:
		default:
			close(h.reached)
			<-h.release
		}
	}
	return do()
}

// One process revokes a lease while another writes its records. No stale record
// remains, whether Grant or Dead wrote it.
func TestRecordsWrittenAfterRevokeAreRemoved(t *testing.T) {
	for name, tc := range map[string]struct {
		granted bool // the lease exists beforehand
		enter   func(ctx context.Context, slow *Lessor) (any, error)
		want    any
	}{
		"completed": {true, func(ctx context.Context, slow *Lessor) (any, error) {
			return slow.Dead(ctx, []int64{7}, slow.allMembers)
		}, []int64{7}},
		"granted": {false, func(ctx context.Context, slow *Lessor) (any, error) {
			id, _, err := slow.Grant(ctx, 7, 60)
			return id, err
		}, int64(7)},
	} {
		t.Run(name, func(t *testing.T) {
			w := newLeaseHarness(t, 1)
			h := newRecordGate()
			slow, other := w.open(h.intercept), w.open(nil)
			if tc.granted {
				_, _, err := other.Grant(t.Context(), 7, 60)
				require.NoError(t, err)
			}
			var got any
			var failed error
			done := make(chan struct{})
			go func() {
				defer close(done)
				got, failed = tc.enter(t.Context(), slow)
			}()
			<-h.reached
			_, err := other.Revoke(t.Context(), 7)
			require.NoError(t, err)
			require.Zero(t, w.records(7))
			close(h.release)
			<-done
			require.NoError(t, failed)
			require.Equal(t, tc.want, got)
			require.Equal(t, w.sentinels(), w.records(7), "the records are those of a later grant, or there are none")
			require.NoError(t, other.confirmAll(w))
		})
	}
}

// confirmAll verifies that every live record has a sentinel.
func (l *Lessor) confirmAll(w *leaseHarness) error {
	all, err := l.allRecords(w.t.Context())
	_, guard := w.EpochGuard()
	for id, recs := range all {
		if err == nil && !recs[0].Dead {
			err = l.checkSentinel(w.t.Context(), guard, id, recs[0])
		}
	}
	return err
}

// A record without a sentinel is reaped soon after a feed delivers it, without
// waiting for the next reconciliation.
func TestLateRecordIsNoticed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		l := w.open(nil)
		l.Run()
		id, _, err := l.Grant(t.Context(), 0, 60)
		require.NoError(t, err)
		w.follow(l)
		_, _, err = w.open(nil).Grant(t.Context(), 8, 60)
		require.NoError(t, err)
		etcdfake.Seed(t, w.members[1], format.LeaseKey(7), liveRecord(1000, 60).Encode())
		_ = syncutil.Pause(t.Context(), newRecordDelay+4*reapDelay)
		require.Equal(t, 2, w.records(id))
		require.Equal(t, 2, w.records(8))
		require.Zero(t, w.records(7))
	})
}
