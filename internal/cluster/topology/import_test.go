package topology_test

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func (w *etcdSet) beginImport(ctx context.Context, via etcdfake.Interceptor, source string) (*topology.Import, error) {
	return topology.BeginImport(ctx, w.coordinator.Client(nil), w.members(via, w.names()...), topology.Spec{Slots: 60}, source)
}

// importKey writes a key to its member, as an importer does.
func importKey(t *testing.T, w *etcdSet, f *topology.Import, key string, stamp int64) (committed bool) {
	resp, err := w.etcds[f.Names[f.Ring.MemberOf([]byte(key))]].Client(nil).Txn(t.Context(), &pb.TxnRequest{
		Compare: f.Guard(),
		Success: []*pb.RequestOp{kvtest.Put(key, format.Header{Stamp: stamp, Create: stamp}.Value(nil))},
	})
	require.NoError(t, err)
	return resp.Succeeded
}

// revision reads the clock of an open meta cluster.
func (w *etcdSet) revision(t *testing.T, info topology.Info, ms []topology.Member) int64 {
	cfg := clock.Config{Coordinator: w.coordinator.Client(nil), ClusterID: info.ClusterID, CoordinatorID: info.CoordinatorID}
	for _, m := range ms {
		cfg.Members = append(cfg.Members, clock.Member{Name: m.Name, KV: m.KV})
	}
	c := clock.New(cfg)
	defer c.Close()
	require.NoError(t, c.Open(t.Context()))
	now, _, err := c.Read(t.Context())
	require.NoError(t, err)
	return now
}

func TestImportedMetaClusterStartsAtImportRevision(t *testing.T) {
	w := newEtcdSet("a", "b", "c")
	f, err := w.beginImport(t.Context(), nil, "old")
	require.NoError(t, err)
	require.False(t, f.Begun)
	require.True(t, importKey(t, w, f, "k", 70))

	_, err = w.open(t.Context(), w.members(nil, "a", "b", "c"), topology.Spec{Slots: 60})
	require.ErrorIs(t, err, topology.ErrNotEmpty)
	require.ErrorContains(t, err, "an import from old that has not finished")

	require.NoError(t, f.Complete(t.Context(), 71))
	info, err := w.open(t.Context(), w.members(nil, "a", "b", "c"), topology.Spec{Slots: 60})
	require.NoError(t, err)
	require.Equal(t, f.Info, info)
	for _, name := range w.names() {
		require.Equal(t, format.Number(71), w.etcds[name].Get(format.KeyCompacted))
	}
	require.EqualValues(t, 71, w.revision(t, info, w.members(nil, "a", "b", "c")))
	require.False(t, importKey(t, w, f, "k", 70), "an importer wrote to a completed meta cluster")
	require.ErrorIs(t, f.Complete(t.Context(), 80), topology.ErrTakenOver, "completed at another revision")

	done, err := w.beginImport(t.Context(), nil, "old")
	require.NoError(t, err)
	require.True(t, done.Done)
}

// An import is interrupted after each of its writes in turn, and the next
// import completes it.
func TestInterruptedImportsComplete(t *testing.T) {
	for left := 0; ; left++ {
		w := newEtcdSet("a", "b", "c")
		ctx, cancel := context.WithCancel(t.Context())
		var requests atomic.Int64
		requests.Store(int64(left))
		via := func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if !etcdfake.Writes(req) {
				return do()
			}
			if requests.Add(-1) < 0 {
				cancel()
				return nil, context.Canceled
			}
			return do()
		}
		f, err := w.beginImport(ctx, via, "old")
		if err == nil {
			err = f.Complete(ctx, 71)
		}
		cancel()
		if err == nil {
			require.Greater(t, left, 6)
			return
		}
		before := f
		requests.Store(1 << 30) // the previous importer was only slow
		f, err = w.beginImport(t.Context(), nil, "old")
		require.NoError(t, err, "after %d writes", left)
		require.False(t, f.Done)
		require.Equal(t, left > 0, f.Begun)
		if before != nil && f.Sealed == 0 {
			require.ErrorIs(t, before.Complete(t.Context(), 80), topology.ErrTakenOver)
		}
		if f.Sealed != 0 {
			require.EqualValues(t, 71, f.Sealed)
			require.False(t, before != nil && importKey(t, w, before, "k", 7), "a key changed after the import was sealed")
		}
		require.NoError(t, f.Complete(t.Context(), 71))
		info, err := w.open(t.Context(), w.members(nil, "a", "b", "c"), topology.Spec{Slots: 60})
		require.NoError(t, err)
		require.EqualValues(t, 71, w.revision(t, info, w.members(nil, "a", "b", "c")))
	}
}

// A member is emptied after the import was sealed.
func TestSealedImportNeedsEveryMember(t *testing.T) {
	w := newEtcdSet("a", "b")
	f, err := w.beginImport(t.Context(), nil, "old")
	require.NoError(t, err)
	require.NoError(t, f.Complete(t.Context(), 71))
	_, err = w.etcds["b"].Client(nil).DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	require.NoError(t, err)
	_, err = w.beginImport(t.Context(), nil, "old")
	require.ErrorIs(t, err, topology.ErrLostMember)
}

func TestImportRejectsUsedMembers(t *testing.T) {
	for name, c := range map[string]struct {
		before   func(w *etcdSet)
		wantText string
	}{
		"a key": {func(w *etcdSet) { etcdfake.Seed(t, w.etcds["b"], "k", nil) }, `member b: holds data that is not metaetcd's: got the key "k"`},
		"a meta cluster": {func(w *etcdSet) {
			_, err := w.open(t.Context(), w.members(nil, "a", "b"), topology.Spec{Slots: 60})
			require.NoError(t, err)
		}, "a member of a meta cluster"},
		"another source": {func(w *etcdSet) {
			_, err := w.beginImport(t.Context(), nil, "another")
			require.NoError(t, err)
		}, "an import from another: resume it"},
		"another sharding": {func(w *etcdSet) {
			_, err := topology.BeginImport(t.Context(), w.coordinator.Client(nil), w.members(nil, "a", "b"), topology.Spec{Slots: 7}, "old")
			require.NoError(t, err)
		}, "an import that began with the members [a b], 7 slots"},
	} {
		t.Run(name, func(t *testing.T) {
			w := newEtcdSet("a", "b")
			c.before(w)
			before := w.revisions()
			_, err := w.beginImport(t.Context(), nil, "old")
			require.ErrorIs(t, err, topology.ErrNotEmpty)
			require.ErrorContains(t, err, c.wantText)
			require.Equal(t, before, w.revisions(), "something was written")
		})
	}
}
