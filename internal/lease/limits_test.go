package lease

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// The requests that read and drop entries stay within max-txn-ops, and make
// progress whatever its value.
func TestEntriesFitTheBudget(t *testing.T) {
	const id = 7
	for _, ops := range []int{-1, 0, 1, 2, 3, 20, 128} {
		kv := etcdfake.New(1).Client(nil)
		m := newMember("m", func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
			require.LessOrEqual(t, max(len(req.Compare), len(req.Success)), max(ops, 2))
			requireFollowed(t, req.Success)
			return kv.Txn(ctx, req)
		})
		l := New(Config{Clock: &leaseHarness{}, MaxTxnOps: ops, Members: []*member.Member{m}})
		dead := format.LeaseRecord{Grant: 1, Dead: true}
		put := func(key, value []byte) {
			_, err := kv.Put(t.Context(), &pb.PutRequest{Key: key, Value: value})
			require.NoError(t, err)
		}
		put([]byte(format.KeyFence), format.Pair(epoch, 0))
		put(format.LeaseKey(id), dead.Encode())
		var entries []Entry
		for i := range byte(200) {
			entries = append(entries, Entry{Lease: id, Key: []byte{'k', i}})
			put(format.AttachedKey(id, entries[i].Key), nil)
		}
		keys, stale, err := l.attached(t.Context(), 0, id, &dead, nil)
		require.NoError(t, err)
		require.Empty(t, keys)
		require.Len(t, stale, len(entries))
		require.NoError(t, l.drop(t.Context(), 0, id, dead, stale[:100]))
		require.NoError(t, l.Drop(t.Context(), 0, entries[100:]))
		_, stale, err = l.attached(t.Context(), 0, id, &dead, nil)
		require.NoError(t, err)
		require.Empty(t, stale)
		l.Close()
	}
}

// A lease can be revoked however large its keys and values are, even if the
// client's message size limit is small.
func TestSmallMessages(t *testing.T) { synctest.Test(t, testSmallMessages) }

func testSmallMessages(t *testing.T) {
	const maxBytes = 4 << 10
	w := newLeaseHarness(t, 1)
	l := w.open(nil, func(cfg *Config) {
		kv := cfg.Members[0].KV
		cfg.Members[0].KV = txnKV{txn: func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
			resp, err := kv.Txn(ctx, req)
			if proto.Size(resp) > maxBytes {
				err = status.Errorf(codes.ResourceExhausted, "grpc: received message larger than max (%d vs. %d)", proto.Size(resp), maxBytes)
				if etcdfake.Writes(req) {
					err = wire.ResponseTooLarge(err)
				}
				return nil, err
			}
			return resp, err
		}}
	})
	_, _, err := l.Grant(t.Context(), 7, 60)
	require.NoError(t, err)
	for i := range 20 {
		key := fmt.Sprintf("%0999d", i)
		etcdfake.Seed(t, w.members[0], key, format.Header{Stamp: 10, Create: 10, Lease: 7}.Value(make([]byte, 2000)))
		etcdfake.Seed(t, w.members[0], format.AttachedKey(7, []byte(key)), nil)
	}
	_, err = l.Revoke(t.Context(), 7)
	require.NoError(t, err)
	synctest.Wait()
	require.Equal(t, []string{format.KeyFence}, w.members[0].Keys())
}
