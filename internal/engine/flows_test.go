package engine_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/fair"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

func TestMembersOfRequests(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		key := func(member int) []byte { return []byte(w.Key(member, 0)) }
		guarded := &pb.TxnRequest{
			Compare: []*pb.Compare{request.Absent(key(0), nil), {}},
			Failure: []*pb.RequestOp{{}, request.Txn(request.Only(request.Get(w.Key(2, 0))))},
		}
		for req, want := range map[proto.Message]fair.Members{
			guarded:                             fair.MembersOf(0, 2),
			&pb.PutRequest{Key: key(1)}:         fair.MembersOf(1),
			&pb.DeleteRangeRequest{Key: key(2)}: fair.MembersOf(2),

			&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}:     fair.MembersOf(0, 1, 2),
			&pb.RangeRequest{Key: []byte("b"), RangeEnd: []byte("a")}: 0,

			&pb.RangeRequest{}:       0,
			&pb.LeaseGrantRequest{}:  0,
			&pb.LeaseRevokeRequest{}: fair.AnyMembers,
		} {
			require.Equal(t, want, w.Process.MembersOf(req), req)
		}
		require.False(t, w.Process.AnyDown(fair.AnyMembers))
		up := w.Engine.Members[1].UpContext()
		w.Cluster.Members[1].SetDown(true)
		<-up.Done()
		require.True(t, w.Process.AnyDown(fair.MembersOf(0, 1)))
		require.False(t, w.Process.AnyDown(fair.MembersOf(0, 2)))
	})
}
