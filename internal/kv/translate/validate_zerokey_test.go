package translate

import (
	"testing"

	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func TestZeroKeyAsRangeLeavesTheCallersRequestAlone(t *testing.T) {
	build := func(end string) *pb.TxnRequest {
		return then(get("\x00", end), get("\x00", "b"), get("\x00a", ""), put("\x00"), &pb.RequestOp{},
			nested(when(compare("\x00", end))), nested(otherwise(del("\x00", end))))
	}
	req := build("")
	widened := ZeroKeyAsRange(req)
	require.True(t, proto.Equal(build("\x00\x00"), widened), "%v", widened)
	require.True(t, proto.Equal(build(""), req), "%v", req)
	require.Zero(t, testing.AllocsPerRun(10, func() { ZeroKeyAsRange(widened) }))
}
