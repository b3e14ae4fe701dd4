package lease

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// A write fails and reads a dead record, which the next transaction of its
// batch deletes. The record must not return to the cache.
func TestFailedWriteDoesNotCacheARemovedRecord(t *testing.T) {
	const inEpoch, id = 1, 7
	live, dead := format.LeaseRecord{Grant: 3, TTL: 10}, format.LeaseRecord{Grant: 3, TTL: 10, Dead: true}
	for name, write := range map[string]func(l *Lessor) error{
		"put": func(l *Lessor) error {
			_, err := l.putRecords(t.Context(), inEpoch, id, format.LeaseRecord{Grant: 4, TTL: 10}, required{})
			return err
		},
		"mark dead": func(l *Lessor) error {
			_, err := l.markDead(t.Context(), inEpoch, id, []*format.LeaseRecord{&live})
			return err
		},
		"remove": func(l *Lessor) error {
			dead := format.LeaseRecord{Grant: 2, TTL: 10, Dead: true}
			return l.removeRecords(t.Context(), id, []mark{{dead: true}}, dead)
		},
	} {
		t.Run(name, func(t *testing.T) {
			s, key := etcdfake.New(1), format.LeaseKey(id)
			etcdfake.Seed(t, s, format.KeyFence, format.Pair(inEpoch, 0))
			etcdfake.Seed(t, s, key, dead.Encode())
			var l *Lessor
			batchWithRemoval := func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
				batch, err := s.Client(nil).Txn(ctx, kvtest.Txn(request.Txn(&pb.TxnRequest{Compare: req.Compare, Failure: req.Failure}), deleteOp(key)))
				if err != nil {
					return nil, err
				}
				l.cache.Follow(0, batch.Header.Revision, &mvccpb.KeyValue{Key: key})
				resp := batch.Responses[0].GetResponseTxn()
				resp.Header = batch.Header
				return resp, nil
			}
			l = New(Config{Clock: &leaseHarness{}, MaxTxnOps: 128, Logger: zap.NewNop(), Members: []*member.Member{newMember("a", batchWithRemoval)}})
			defer l.Close()
			require.NoError(t, write(l))
			require.Nil(t, s.Get(string(key)))
			require.True(t, l.cache.Empty())
		})
	}
}
