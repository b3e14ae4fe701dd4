package compact_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// One process loses the role root after a first compaction. The other processes keep it.
func TestARefusedCompactionChangesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSpaceTest(t)
		gate := &fakemeta.Gate{}
		refused := s.OpenWithGate(gate)
		require.NoError(t, s.compact(refused, s.first))
		time.Sleep(time.Minute)
		gate.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if _, compacts := req.(*pb.CompactionRequest); compacts {
				return nil, rpctypes.ErrGRPCPermissionDenied
			}
			return do()
		})
		for range 2 {
			require.ErrorIs(t, s.compact(refused, s.last), rpctypes.ErrGRPCPermissionDenied)
		}
		time.Sleep(catchUpBound)
		s.requireCompactedAt(s.other, s.first, "v0")
	})
}
