package engine_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
)

// The first call names the new coordinator by an address that the processes cannot use.
func TestReplaceCoordinatorCorrectsItsEndpoints(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		ours, next := s.newPair("ours", 1), s.start(200, "new")
		cli := ours.open()
		lease := s.leasedKey(cli)
		s.Point("private:2379", next)
		private := s.client("private")
		cfg := ours.config()
		require.NoError(t, cli.Close())
		_, err := metaetcd.ReplaceCoordinator(s.within(time.Minute), cfg, private)
		require.NoError(t, err)
		cli = ours.open()
		s.Replace("private:2379", nil)
		_, err = cli.Put(s.within(5*time.Second), "a/k", "v")
		require.Error(t, err)

		change, err := ours.replaceCoordinator("new")
		require.NoError(t, err)
		require.Equal(t, metaetcd.CoordinatorChange{From: 200, To: 200, OldStopped: true, NewEndpoints: true}, change)
		for _, c := range []*metaetcd.Client{cli, ours.open()} {
			s.put(c, "a/k", "v")
			s.requireAlive(c, lease)
			require.Equal(t, []string{"http://new:2379"}, c.CoordinatorClient().Endpoints())
		}

		change, err = ours.replaceCoordinator("new")
		require.NoError(t, err)
		require.False(t, change.NewEndpoints)

		s.start(200, "copy").Restore(next.Save())
		_, err = cli.Grant(s.within(time.Minute), 60)
		require.NoError(t, err)
		_, err = ours.replaceCoordinator("copy")
		require.ErrorIs(t, err, metaetcd.ErrSameCluster)
	})
}

// A repeated call must not report success for a coordinator that it could not inspect.
func TestReplaceCoordinatorInspectsTheAdoptedOne(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		ours, next := s.newPair("ours", 1), s.start(200, "new")
		require.NoError(t, ours.open().Close())
		_, err := ours.replaceCoordinator("new")
		require.NoError(t, err)
		s.Intercept(next, func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if _, isTxn := req.(*pb.TxnRequest); isTxn {
				return nil, rpctypes.ErrGRPCPermissionDenied
			}
			return do()
		})
		_, err = ours.replaceCoordinator("new")
		require.ErrorContains(t, err, "permission denied")
	})
}

// No process has followed the first call, because none could reach its address.
func TestProcessesThatWaitForACoordinatorFollowItsCorrection(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		ours, next := s.newPair("ours", 1), s.start(200, "new")
		s.Point("private:2379", next)
		cfg := ours.config()
		dial := cfg.Dial
		cfg.Dial = func(ctx context.Context, m metaetcd.MemberInfo) (*clientv3.Client, error) {
			if m.Endpoints[0] == "http://private:2379" {
				m.Endpoints = []string{"http://unreachable:2379"}
			}
			return dial(ctx, m)
		}
		cli := s.openWith(cfg)
		lease := s.leasedKey(cli)
		_, err := ours.replaceCoordinator("private")
		require.NoError(t, err)
		_, err = cli.Put(s.within(5*time.Second), "a/k", "v")
		require.Error(t, err)

		change, err := ours.replaceCoordinator("new")
		require.NoError(t, err)
		require.True(t, change.NewEndpoints)
		s.put(cli, "a/k", "v")
		s.requireAlive(cli, lease)
	})
}
