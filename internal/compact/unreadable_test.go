package compact_test

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// A plan from the members' records needs those of every member.
func TestCompactFailsIfOneMemberIsFullAndAnotherUnreadable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSpaceTest(t)
		s.Members[0].SetFull(true)
		gap, _, err := s.writer.Clock.Take(s.ctx, 1) // The full member cannot close it.
		require.NoError(t, err)
		readsFence := func(op *pb.RequestOp) bool { return string(op.GetRequestRange().GetKey()) == format.KeyFence }
		s.Gates[1].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if txn, _ := req.(*pb.TxnRequest); !etcdfake.Writes(req) && slices.ContainsFunc(txn.GetSuccess(), readsFence) {
				return nil, rpctypes.ErrGRPCPermissionDenied
			}
			return do()
		})
		require.ErrorIs(t, s.compact(s.writer, gap), rpctypes.ErrGRPCPermissionDenied)
		for _, m := range s.Members {
			require.LessOrEqual(t, m.Compacted(), int64(0))
		}
	})
}
