package member

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// The compacted record only increases. A caller that finds it at or above its
// revision gets ErrCompacted, unless its own request, whose response was lost,
// may have raised it.
func TestRaiseCompacted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSeededServer(t)
		var lost error
		m := open(t, s.Client(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			resp, err := do()
			if lost != nil {
				resp, err, lost = nil, lost, nil
			}
			return resp, err
		}))
		raise := func(rev int64) error { return m.RaiseCompacted(t.Context(), rev) }
		at := func() int64 {
			r, err := m.ReadRecords(t.Context())
			require.NoError(t, err)
			return r.Compacted
		}
		require.NoError(t, raise(5))
		require.ErrorIs(t, raise(5), rpctypes.ErrGRPCCompacted)
		require.ErrorIs(t, raise(4), rpctypes.ErrGRPCCompacted)
		require.EqualValues(t, 5, at())
		for i, lose := range []error{errDown, status.Error(codes.Unknown, "it was sent")} {
			lost = lose
			require.NoError(t, raise(int64(6+i)), "it was this request that raised it")
			require.EqualValues(t, 6+i, at())
			lost = lose
			require.ErrorIs(t, raise(5), rpctypes.ErrGRPCCompacted, "it is higher than this request can have raised it")
		}
		_, err := m.KV.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte(format.KeyCompacted)})
		require.NoError(t, err)
		require.ErrorContains(t, raise(9), "member a has lost its record of the compacted revision")
	})
}

// Compact retries until the member responds, and compacts no further than
// requested. It succeeds if the member is already compacted further.
func TestCompact(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newSeededServer(t)
		s.KeepHistory()
		etcdfake.Seed(t, s, "a", header(20).Value(nil))
		etcdfake.Seed(t, s, "b", header(21).Value(nil))
		down := 3
		m := open(t, s.Client(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if _, ok := req.(*pb.CompactionRequest); ok && down > 0 {
				down--
				return nil, etcdfake.ErrLost
			}
			return do()
		}))
		rev := s.Revision() - 1
		require.NoError(t, m.Compact(t.Context(), rev, false))
		require.Zero(t, down)
		require.Equal(t, rev, s.Compacted())
		require.NoError(t, m.Compact(t.Context(), rev-1, false))
		require.NoError(t, m.Compact(t.Context(), 0, false), "there is nothing to do")
		require.Equal(t, rev, s.Compacted())
		require.ErrorIs(t, m.Compact(t.Context(), rev+100, false), rpctypes.ErrGRPCFutureRev)
	})
}
