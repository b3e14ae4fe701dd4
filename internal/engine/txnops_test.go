package engine_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// A process that has started without a member must not decide transactions
// that the member would reject.
func TestLateMemberWithFewerTxnOpsStopsTheProcess(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		w.Close()
		w.Cluster.Members[1].SetDown(true)
		e := w.Open()
		w.Gates[1].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if txn, ok := req.(*pb.TxnRequest); ok && len(txn.Compare) > 127 {
				return nil, rpctypes.ErrGRPCTooManyOps
			}
			return do()
		})
		w.Cluster.Members[1].SetDown(false)
		time.Sleep(10 * time.Second)
		require.ErrorIs(t, e.Stopper.Cause(), topology.ErrConfig)
		require.ErrorContains(t, e.Stopper.Cause(), "member m1: its etcd runs with --max-txn-ops 127; raise that to at least 128, or restart")
		require.False(t, w.Open().Stopper.Stopped())
	})
}
