package wire

import (
	"context"
	"errors"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"
)

// reconnectInterval is the minimum time between resets of a connection's
// backoff, and between replacements of a connection to a server without a leader.
const reconnectInterval = time.Second

// reconnectOnFailure returns an option that resets cli's connection backoff
// when a request fails with Unavailable. After a long outage, gRPC would
// otherwise wait up to two minutes to reconnect, although the cluster may have
// recovered and a caller is waiting. If the server has no leader, the option
// also calls leaveServer.
func reconnectOnFailure(cli *clientv3.Client) grpc.CallOption {
	conn := cli.ActiveConnection()
	var reset, left throttle
	return grpc.OnFinish(func(err error) {
		if err == nil || status.Code(err) != codes.Unavailable {
			return
		}
		if errors.Is(err, rpctypes.ErrGRPCNoLeader) && left.allow() {
			leaveServer(cli)
		}
		if reset.allow() {
			endpointsMu.Lock()
			defer endpointsMu.Unlock()
			conn.ResetConnectBackoff()
		}
	})
}

// Disconnected reports whether the client has no working connection, because its attempts to
// connect to the servers have failed.
func (s *Servers) Disconnected() bool {
	return s.cli.ActiveConnection().GetState() == connectivity.TransientFailure
}

// throttle limits an action to once in each reconnectInterval.
type throttle struct{ last atomic.Pointer[time.Time] }

func (t *throttle) allow() bool {
	now := time.Now()
	last := t.last.Load()
	return (last == nil || now.Sub(*last) >= reconnectInterval) && t.last.CompareAndSwap(last, &now)
}

// conn wraps a client's connection, and adds the option from reconnectOnFailure to every call.
type conn struct {
	grpc.ClientConnInterface
	reconnect grpc.CallOption
}

// connOf returns a wrapper of cli's connection that sends calls only to servers that g accepts.
func connOf(cli *clientv3.Client, g *gate) conn {
	return conn{g.wrap(cli.ActiveConnection()), reconnectOnFailure(cli)}
}

func (c conn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	return c.ClientConnInterface.Invoke(ctx, method, args, reply, append(opts, c.reconnect)...)
}

func (c conn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := c.ClientConnInterface.NewStream(ctx, desc, method, append(opts, c.reconnect)...)
	if err != nil {
		return nil, err
	}
	return anyServerStream{stream}, nil
}
