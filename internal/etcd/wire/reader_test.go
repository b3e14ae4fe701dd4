package wire_test

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

func asksForLeader(ctx context.Context) bool {
	return slices.Contains(metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey), rpctypes.MetadataHasLeader)
}

// serverTroubles say how a server treats a call. After nil, it responds with stale data.
var serverTroubles = map[string]func(context.Context) error{
	"learner": func(context.Context) error { return rpctypes.ErrGRPCNotSupportedForLearner },
	"cut off": func(ctx context.Context) error {
		if asksForLeader(ctx) {
			return rpctypes.ErrGRPCNoLeader
		}
		return nil
	},
	"hung": func(ctx context.Context) error {
		<-ctx.Done()
		return ctx.Err()
	},
}

// unsteady is a cluster whose next calls reach a server in trouble. Its data is
// current if a response has the number 2, and stale with 1.
type unsteady struct {
	pb.UnimplementedKVServer
	pb.UnimplementedLeaseServer
	pb.UnimplementedAuthServer
	pb.UnimplementedWatchServer

	trouble func(context.Context) error
	left    atomic.Int32
}

func (s *unsteady) number(ctx context.Context) (int64, error) {
	if s.left.Add(-1) < 0 {
		return 2, nil
	}
	return 1, s.trouble(ctx)
}

func (s *unsteady) Range(ctx context.Context, _ *pb.RangeRequest) (*pb.RangeResponse, error) {
	n, err := s.number(ctx)
	return &pb.RangeResponse{Count: n}, err
}

func (s *unsteady) LeaseLeases(ctx context.Context, _ *pb.LeaseLeasesRequest) (*pb.LeaseLeasesResponse, error) {
	n, err := s.number(ctx)
	return &pb.LeaseLeasesResponse{Leases: []*pb.LeaseStatus{{ID: n}}}, err
}

func (s *unsteady) AuthStatus(ctx context.Context, _ *pb.AuthStatusRequest) (*pb.AuthStatusResponse, error) {
	n, err := s.number(ctx)
	return &pb.AuthStatusResponse{AuthRevision: uint64(n)}, err
}

func (s *unsteady) Watch(stream pb.Watch_WatchServer) error {
	n, err := s.number(stream.Context())
	if err != nil {
		return err
	}
	return (&watchServer{responses: []*pb.WatchResponse{response(false, 1, n)}}).Watch(stream)
}

func TestReadersGetPastAServerInTrouble(t *testing.T) {
	for name, trouble := range serverTroubles {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			s := &unsteady{trouble: trouble}
			addr := serve(t, func(g *grpc.Server) {
				pb.RegisterKVServer(g, s)
				pb.RegisterLeaseServer(g, s)
				pb.RegisterAuthServer(g, s)
				pb.RegisterWatchServer(g, s)
			})
			cli := (&server{addr: addr}).dial(t, clientv3.Config{})
			cli.SetEndpoints(addr, addr)
			wire.ForReading(cli)

			s.left.Store(2)
			got, err := cli.Get(t.Context(), "k")
			require.NoError(t, err)
			require.EqualValues(t, 2, got.Count)

			s.left.Store(2)
			leases, err := cli.Leases(t.Context())
			require.NoError(t, err)
			require.Equal(t, []clientv3.LeaseStatus{{ID: 2}}, leases.Leases)

			s.left.Store(2)
			auth, err := cli.AuthStatus(t.Context())
			require.NoError(t, err)
			require.EqualValues(t, 2, auth.AuthRevision)

			if name == "hung" { // The client's keepalive ends such a stream.
				return
			}
			s.left.Store(2)
			watched := <-cli.Watch(t.Context(), "k")
			require.NoError(t, watched.Err())
			require.Len(t, watched.Events, 1)
			require.EqualValues(t, 2, watched.Events[0].Kv.ModRevision)
		})
	}
}
