package etcdfake_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func touch(key string) *pb.RequestOp {
	return request.Put(&pb.PutRequest{Key: []byte(key), IgnoreValue: true})
}

func version(key string, n int64) *pb.Compare {
	return &pb.Compare{
		Key: []byte(key), Target: pb.Compare_VERSION, Result: pb.Compare_EQUAL, TargetUnion: &pb.Compare_Version{Version: n},
	}
}

func TestTransactionCreatesOneRevision(t *testing.T) {
	s := etcdfake.New(7)
	kv := s.Client(nil)
	resp, err := kv.Txn(t.Context(), kvtest.Txn(kvtest.Put("a", "1"), kvtest.Put("b", "2"), kvtest.Get("a", "\x00")))
	require.NoError(t, err)
	require.EqualValues(t, 7, resp.Header.ClusterId)
	require.EqualValues(t, 2, resp.Header.Revision)
	for _, kv := range resp.Responses[2].GetResponseRange().Kvs {
		require.EqualValues(t, [3]int64{2, 2, 1}, [3]int64{kv.CreateRevision, kv.ModRevision, kv.Version})
	}
	resp, err = kv.Txn(t.Context(), kvtest.Txn(touch("a"), kvtest.Delete("b", ""), kvtest.Get("a", "c")))
	require.NoError(t, err)
	require.EqualValues(t, 3, resp.Header.Revision)
	left := resp.Responses[2].GetResponseRange().Kvs
	require.Len(t, left, 1)
	require.Equal(t, "1", string(left[0].Value))
	require.EqualValues(t, [3]int64{2, 3, 2}, [3]int64{left[0].CreateRevision, left[0].ModRevision, left[0].Version})

	resp, err = kv.Txn(t.Context(), kvtest.Txn(kvtest.Get("a", ""), kvtest.Delete("x", "")))
	require.NoError(t, err)
	require.EqualValues(t, 3, resp.Header.Revision, "a transaction that changes nothing creates no revision")
	_, err = kv.Put(t.Context(), &pb.PutRequest{Key: []byte("b")})
	require.NoError(t, err)
	got, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte("b")})
	require.NoError(t, err)
	require.EqualValues(t, 1, got.Kvs[0].Version, "a recreated key restarts at version 1")
}

// Nested compares see the state before the transaction, not its earlier writes.
func TestNestedComparesAreEvaluatedFirst(t *testing.T) {
	s := etcdfake.New(7)
	resp, err := s.Client(nil).Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{
		kvtest.Put("a", "1"),
		request.Txn(&pb.TxnRequest{Compare: []*pb.Compare{version("a", 0)}, Success: []*pb.RequestOp{kvtest.Put("b", "2")}}),
		request.Txn(&pb.TxnRequest{Compare: []*pb.Compare{version("a", 1)}, Success: []*pb.RequestOp{kvtest.Put("c", "3")}}),
	}})
	require.NoError(t, err)
	require.Equal(t, []string{"a", "b"}, s.Keys())
	require.True(t, resp.Responses[1].GetResponseTxn().Succeeded)
	require.False(t, resp.Responses[2].GetResponseTxn().Succeeded)
}

func TestValueComparesOfAbsentKeysFail(t *testing.T) {
	s := etcdfake.New(7)
	for _, result := range []pb.Compare_CompareResult{pb.Compare_EQUAL, pb.Compare_NOT_EQUAL, pb.Compare_LESS} {
		resp, err := s.Client(nil).Txn(t.Context(), &pb.TxnRequest{Compare: []*pb.Compare{{
			Key: []byte("a"), Target: pb.Compare_VALUE, Result: result, TargetUnion: &pb.Compare_Value{Value: []byte("x")},
		}}})
		require.NoError(t, err)
		require.False(t, resp.Succeeded)
	}
}

func TestMalformedRequestsAreRejected(t *testing.T) {
	many := make([]*pb.RequestOp, 129)
	for i := range many {
		many[i] = kvtest.Get("a", "")
	}
	branches := request.Txn(&pb.TxnRequest{Success: []*pb.RequestOp{kvtest.Put("a", "1")}, Failure: []*pb.RequestOp{kvtest.Put("a", "2")}})
	for name, tc := range map[string]struct {
		ops  []*pb.RequestOp
		want error
	}{
		"too many":                     {many, rpctypes.ErrGRPCTooManyOps},
		"too many when nested":         {append([]*pb.RequestOp{request.Txn(&pb.TxnRequest{Success: many[:64]})}, many[:64]...), rpctypes.ErrGRPCTooManyOps},
		"empty key":                    {[]*pb.RequestOp{kvtest.Put("", "")}, rpctypes.ErrGRPCEmptyKey},
		"twice":                        {[]*pb.RequestOp{kvtest.Put("a", ""), kvtest.Put("a", "")}, rpctypes.ErrGRPCDuplicateKey},
		"twice when nested":            {[]*pb.RequestOp{branches, branches}, rpctypes.ErrGRPCDuplicateKey},
		"on both branches":             {[]*pb.RequestOp{branches}, nil},
		"put and delete":               {[]*pb.RequestOp{kvtest.Put("b", ""), kvtest.Delete("a", "c")}, rpctypes.ErrGRPCDuplicateKey},
		"put outside a deleted range":  {[]*pb.RequestOp{kvtest.Put("c", ""), kvtest.Delete("a", "c")}, nil},
		"IgnoreValue on a missing key": {[]*pb.RequestOp{touch("z")}, rpctypes.ErrGRPCKeyNotFound},
	} {
		t.Run(name, func(t *testing.T) {
			_, err := etcdfake.New(7).Client(nil).Txn(t.Context(), &pb.TxnRequest{Success: tc.ops})
			require.ErrorIs(t, err, tc.want)
		})
	}
}

func TestWriteIsAppliedWhenItsResponseIsLost(t *testing.T) {
	s := etcdfake.New(7)
	for faults, want := range map[etcdfake.Faults]int64{{LoseRequest: 1}: 1, {LoseReply: 1}: 2} {
		_, err := s.Client(faults.Interceptor(t)).Put(t.Context(), &pb.PutRequest{Key: []byte("a")})
		require.ErrorIs(t, err, etcdfake.ErrLost)
		require.Equal(t, want, s.Revision())
		s.Wipe()
	}
}

func TestInterceptorsSeeRequests(t *testing.T) {
	var writes []bool
	kv := etcdfake.New(7).Client(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		writes = append(writes, etcdfake.Writes(req))
		return do()
	})
	_, err := kv.Txn(t.Context(), &pb.TxnRequest{Failure: []*pb.RequestOp{request.Txn(kvtest.PutTxn("a", ""))}})
	require.NoError(t, err)
	_, err = kv.Txn(t.Context(), kvtest.Txn(kvtest.Get("a", "")))
	require.NoError(t, err)
	_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: 1})
	require.NoError(t, err)
	_, err = kv.Compact(t.Context(), &pb.CompactionRequest{Revision: 1})
	require.ErrorIs(t, err, rpctypes.ErrGRPCCompacted)
	require.Equal(t, []bool{true, false, false, false}, writes)
}
