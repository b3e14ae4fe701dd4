package read_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// putMany puts keys on both members.
func (w *world) putMany(n int) (keys []string, rev int64) {
	prefixes := []string{w.Key(0, 0), w.Key(1, 0)}
	for i := range n {
		keys = append(keys, fmt.Sprint(prefixes[i%2], i))
		rev = w.Put(keys[i], "v")
	}
	return keys, rev
}

// scan returns the keys of a scan.
func (w *world) scan(revision int64) (keys []string, err error) {
	err = read.NewScan(revision, func(kvs []*mvccpb.KeyValue, _ int64) error {
		for _, kv := range kvs {
			keys = append(keys, string(kv.Key))
		}
		return nil
	})(w.t.Context(), w.Reads)
	return keys, err
}

// A member may commit a stamp after a higher one. Its key is then only in the tail.
func TestScanHasTheKeysOfItsRevision(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		want, _ := w.putMany(100)
		other := &world{w.World, t}
		other.Engine = w.Open()
		var blocked atomic.Bool
		thaw := w.Gates[0].Freeze(func(req proto.Message) bool { return etcdfake.Writes(req) && !blocked.Swap(true) })
		late := w.startPut(w.Key(0, 1), "v")
		higher := other.Put(w.Key(0, 2), "v")
		thaw()
		rev := late()
		if want = append(want, w.Key(0, 1)); higher < rev { // The late put was fenced, and repeated.
			want = append(want, w.Key(0, 2))
		}
		got, err := w.scan(rev)
		require.NoError(t, err)
		require.ElementsMatch(t, want, got)
	})
}

func TestScanContinuesAfterACompaction(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		want, rev := w.putMany(200)
		var pages atomic.Int64
		w.Gates[0].Set(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if r, ok := req.(*pb.RangeRequest); ok && r.Limit == 32 {
				pages.Add(1)
				w.Put(want[0], "again")
				if _, err := w.Compact(ctx, &pb.CompactionRequest{Revision: w.Put(want[0], "again")}); err != nil {
					return nil, err
				}
			}
			return do()
		})
		_, err := w.scan(rev)
		require.ErrorIs(t, err, rpctypes.ErrGRPCCompacted)
		got, err := w.scan(0)
		require.NoError(t, err)
		require.ElementsMatch(t, want, got)
		require.Greater(t, pages.Load(), int64(2))
	})
}

func TestScanOfAFutureRevisionVisitsNothing(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		_, rev := w.putMany(4)
		got, err := w.scan(rev + 1)
		require.ErrorIs(t, err, rpctypes.ErrGRPCFutureRev)
		require.Empty(t, got)
	})
}
