package releases_test

import (
	"context"
	"fmt"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// Today's process revokes two leases as a member fails, and dies. The coordinator loses
// its data. Release 0.7 must finish both, although only one has lost a key, and must
// learn of the next revoke.
func TestReleaseFinishesARevoke(t *testing.T) {
	tier.Set(t, tier.Long)
	today, released := buildCommand(t), release.Export(t, release.V0_7).Command(t)
	s := newNumberedSite(t)
	revoker := s.serve(s.command(today, "serve"))
	grant := func(keys ...string) clientv3.LeaseID {
		granted, err := revoker.Grant(s.ctx, 600)
		require.NoError(t, err)
		for _, key := range keys {
			_, err := revoker.Put(s.ctx, key, "v", clientv3.WithLease(granted.ID))
			require.NoError(t, err)
		}
		return granted.ID
	}
	broken, whole, kept := grant("0/broken", "2/broken"), grant("2/whole"), grant("2/kept")

	s.setInterceptor(func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		if kv, ok := info.Server.(pb.KVServer); ok && strings.Contains(fmt.Sprint(req), "~held/") { // a mark
			if has, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("2/whole")}); err != nil || has.Count > 0 {
				return nil, rpctypes.ErrGRPCTimeout
			}
		}
		return handle(ctx, req)
	})
	revoking, cancel := context.WithCancel(s.ctx)
	defer cancel()
	for _, id := range []clientv3.LeaseID{broken, whole} {
		go func() {
			_, _ = pb.NewLeaseClient(revoker.ActiveConnection()).LeaseRevoke(revoking, &pb.LeaseRevokeRequest{ID: int64(id)})
		}()
		s.awaitEvents(0, string(format.LeaseKey(int64(id))), 2) // live, then dead
	}
	s.Members[2].Stop()
	s.intercept.Store(nil)
	s.awaitEvents(0, "0/broken", 2)
	revoker.kill()
	s.Coordinator.Stop()
	s.Coordinator.Wipe()
	s.Coordinator.Start()
	s.Members[2].Start()

	old := s.serve(s.command(released, "serve"))
	_, err := old.Put(s.ctx, "1/broken", "v", clientv3.WithLease(broken))
	require.ErrorIs(t, err, rpctypes.ErrLeaseNotFound)
	require.Empty(t, get(s.ctx, t, old, "2/broken"))
	_, err = old.Put(s.ctx, "1/whole", "v", clientv3.WithLease(whole))
	require.ErrorIs(t, err, rpctypes.ErrLeaseNotFound)
	require.Empty(t, get(s.ctx, t, old, "2/whole"))
	require.Len(t, get(s.ctx, t, old, "2/kept"), 1)

	_, err = s.serve(s.command(today, "serve")).Revoke(s.ctx, kept)
	require.NoError(t, err)
	require.Empty(t, get(s.ctx, t, old, "2/kept"))
	_, err = old.Put(s.ctx, "0/kept", "v", clientv3.WithLease(kept))
	require.ErrorIs(t, err, rpctypes.ErrLeaseNotFound)
	succeeds(t, s.command(released, "check"))
}

// awaitEvents waits until a member's history has so many events of a key.
func (s *site) awaitEvents(member int, key string, count int) {
	ctx, cancel := context.WithCancel(s.ctx)
	defer cancel()
	history := s.Members[member].DirectClient(s.t).Watch(ctx, key, clientv3.WithRev(1))
	for count > 0 {
		events := (<-history).Events
		require.NotEmpty(s.t, events)
		count -= len(events)
	}
}
