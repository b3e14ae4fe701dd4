package importer

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// Requests are retried after connections break. The original requests change
// nothing if they arrive later.
func TestLateRequestsChangeNothing(t *testing.T) {
	etcd := etcdfake.New(2)
	members := []topology.Member{{Name: "ash", KV: etcd.Client(nil)}}
	filling, err := topology.BeginImport(t.Context(), etcdfake.New(1).Client(nil), members, topology.Spec{Slots: 8}, "an etcd")
	require.NoError(t, err)
	var late []func() (proto.Message, error)
	sent := 0
	to := &target{claim: importClaim{filling}, names: filling.Names, members: []pb.KVClient{
		etcd.Client(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if sent++; sent%4 != 0 { // an attempt takes up to three requests
				return do()
			}
			late = append(late, do)
			return nil, status.Error(codes.Unavailable, "the connection broke")
		}),
	}}
	to.writers = append(to.writers, to.newWriter(0))
	unchanged := func() {
		keys, value := etcd.Keys(), slices.Clone(etcd.Get("k"))
		for _, do := range late {
			_, err := do()
			require.NoError(t, err)
		}
		require.Equal(t, keys, etcd.Keys())
		require.Equal(t, value, etcd.Get("k"))
	}
	from, end := format.LeaseRange()
	for rev := int64(2); rev < 20; rev++ {
		now := &mvccpb.KeyValue{Key: []byte("k"), CreateRevision: rev, ModRevision: rev, Version: 1}
		if rev%4 == 3 {
			now = nil
		}
		require.NoError(t, to.write(t.Context(), 0, []change{{key: []byte("k"), now: now, exists: rev > 2}}))
		unchanged()
		require.NoError(t, to.writers[0].Apply(t.Context(), []*pb.RequestOp{request.Delete(&pb.DeleteRangeRequest{Key: from, RangeEnd: end})}))
		require.NoError(t, to.writers[0].Apply(t.Context(), []*pb.RequestOp{request.Put(&pb.PutRequest{Key: format.LeaseKey(rev)})}))
		unchanged()
	}
	require.Greater(t, len(late), 10)
}

// `member replace` prepares its target before it claims the etcd, and the claim then names
// any run that has come between.
func TestWriterGuardsWithTheClaimAsItIsMade(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		etcd, coordinator := etcdfake.New(2), etcdfake.New(1).Client(nil)
		members := []topology.Member{{Name: "ash", KV: etcd.Client(nil)}}
		claim := &importClaim{}
		begin := func() {
			var err error
			claim.Import, err = topology.BeginImport(t.Context(), coordinator, members, topology.Spec{Slots: 8}, "an etcd")
			require.NoError(t, err)
		}
		begin()
		to := &target{claim: claim, names: claim.Names, members: []pb.KVClient{etcd.Client(nil)}}
		to.writers = append(to.writers, to.newWriter(0))
		begin()

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		now := &mvccpb.KeyValue{Key: []byte("k"), CreateRevision: 2, ModRevision: 2, Version: 1}
		require.NoError(t, to.write(ctx, 0, []change{{key: now.Key, now: now}}))
		require.NotEmpty(t, etcd.Get("k"))
	})
}
