package member

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

func TestARefusalFailsOnlyTheCallsThatBeganBeforeIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		refuse := func(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error) { return nil, rpctypes.ErrGRPCNoSpace }
		m := open(t, fakeKV{txn: refuse})
		sent := time.Now()
		require.True(t, m.Full(t.Context()))

		require.ErrorIs(t, m.RefusedSince(sent.Add(-time.Nanosecond)), rpctypes.ErrGRPCNoSpace)
		require.NoError(t, m.RefusedSince(sent), "the member may have recovered within one tick of the clock")
		require.NoError(t, m.RefusedSince(sent.Add(time.Nanosecond)))
	})
}
