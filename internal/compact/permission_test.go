package compact_test

import (
	"cmp"
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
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

// etcdctl gives a call 5 s. The stalled member answers neither the check nor the compaction.
func TestAStalledMemberDoesNotDelayThePermission(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSpaceTest(t)
		s.Gates[2].Set(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if _, compacts := req.(*pb.CompactionRequest); compacts {
				return nil, cmp.Or(syncutil.Pause(ctx, wire.CommitTimeout), rpctypes.ErrGRPCTimeout)
			}
			return do()
		})
		s.start(s.writer, &pb.CompactionRequest{Revision: s.last})
		time.Sleep(5 * time.Second)
		require.Equal(t, []bool{true, true, false}, s.compacted())
		s.Gates[2].Set(nil)
	})
}
