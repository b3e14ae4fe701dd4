package importer

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// The importer splits what a member can take in parts. Otherwise its error
// names the member's flag.
func TestLimitsOfAMember(t *testing.T) {
	etcd := etcdfake.New(2)
	members := []topology.Member{{Name: "ash", KV: etcd.Client(nil)}}
	filling, err := topology.BeginImport(t.Context(), etcdfake.New(1).Client(nil), members, topology.Spec{Slots: 8}, "an etcd")
	require.NoError(t, err)
	var rejection error
	to := &target{claim: importClaim{filling}, names: filling.Names, members: []pb.KVClient{
		etcd.Client(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if txn, ok := req.(*pb.TxnRequest); ok && len(txn.Success) > 40 {
				return nil, rpctypes.ErrGRPCTooManyOps
			}
			if rejection != nil {
				return nil, rejection
			}
			return do()
		}),
	}}
	to.writers = append(to.writers, to.newWriter(0))

	var records []*pb.RequestOp
	for id := range int64(batchOps) {
		records = append(records, request.Put(&pb.PutRequest{Key: format.LeaseKey(id)}))
	}
	before := len(etcd.Keys())
	require.NoError(t, to.writers[0].Apply(t.Context(), records))
	require.Len(t, etcd.Keys(), before+batchOps)

	put := []change{{key: []byte("k"), now: &mvccpb.KeyValue{Key: []byte("k"), Value: []byte("v"), CreateRevision: 2, ModRevision: 2, Version: 1}}}
	const tooLarge = `member ash rejects the key "k" with its 1-byte value: restart it with --max-request-bytes=`
	for err, want := range map[error]string{
		rpctypes.ErrGRPCRequestTooLarge: tooLarge,
		rpctypes.ErrGRPCNoSpace:         "member ash is full: restart it with a larger --quota-backend-bytes",
		status.Error(codes.ResourceExhausted, "grpc: received message larger than max (3145900 vs. 2097152)"): tooLarge,
	} {
		rejection = err
		require.ErrorContains(t, to.write(t.Context(), 0, put), want)
		require.ErrorContains(t, to.checkSize(t.Context(), 0, put[0], 0), want)
	}

	// A dry run does not pass a pair that the member has not accepted.
	rejection = rpctypes.ErrGRPCPermissionDenied
	require.ErrorIs(t, to.checkSize(t.Context(), 0, put[0], 0), rejection)
	rejection = rpctypes.ErrGRPCNoLeader
	require.ErrorContains(t, to.checkSize(t.Context(), 0, put[0], time.Millisecond), "member ash: check that it accepts")
}
