package wire_test

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// One endpoint stands for two servers. The one in use keeps its connection open.
func TestTheOnlyEndpointIsDialedAgain(t *testing.T) {
	for name, useless := range map[string]*watchServer{"no leader": {end: rpctypes.ErrGRPCNoLeader}, "silent": {}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			healthy := &watchServer{responses: []*pb.WatchResponse{response(false, 1, 1)}}
			addr := serve(t, func(g *grpc.Server) { pb.RegisterWatchServer(g, healthy) })
			var dials atomic.Int32
			watches := useless.dial(t, grpc.WithContextDialer(func(ctx context.Context, first string) (net.Conn, error) {
				if dials.Add(1) == 1 {
					return new(net.Dialer).DialContext(ctx, "tcp", first)
				}
				return new(net.Dialer).DialContext(ctx, "tcp", addr)
			}))
			served := errors.New("served")
			require.Eventually(t, func() bool {
				return errors.Is(wire.Watch(t.Context(), watches, 1, false, func(evs []*mvccpb.Event) error {
					if len(evs) > 0 {
						return served
					}
					return nil
				}), served)
			}, time.Minute, 10*time.Millisecond)
		})
	}
}
