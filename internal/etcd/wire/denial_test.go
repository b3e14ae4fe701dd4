package wire

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

func TestOnlyARecentDenialOfKeysExplainsATimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &Servers{gate: &gate{}}
		s.gate.noteDenial(&pb.StatusRequest{}, rpctypes.ErrGRPCPermissionDenied)
		s.gate.noteDenial(&pb.CompactionRequest{}, rpctypes.ErrGRPCPermissionDenied)
		s.gate.noteDenial(&pb.RangeRequest{}, rpctypes.ErrGRPCCompacted)
		require.NoError(t, s.Denial())

		for _, denial := range []error{rpctypes.ErrGRPCPermissionDenied, rpctypes.ErrGRPCUserEmpty, rpctypes.ErrAuthFailed} {
			s.gate.noteDenial(&pb.TxnRequest{}, denial)
			require.ErrorContains(t, s.Denial(), rpctypes.ErrorDesc(denial))
			time.Sleep(refusalMemory)
			require.NoError(t, s.Denial())
		}
	})
}
