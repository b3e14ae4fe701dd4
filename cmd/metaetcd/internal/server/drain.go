package server

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// drainer ends long-running calls when the server stops, with an error that
// makes clients retry on another server.
type drainer struct {
	ctx context.Context // canceled when the server stops
}

// longRunning lists the methods that can block indefinitely.
var longRunning = map[string]bool{
	"/etcdserverpb.Watch/Watch":          true,
	"/etcdserverpb.Lease/LeaseKeepAlive": true,
	"/v3lockpb.Lock/Lock":                true,
	"/v3electionpb.Election/Campaign":    true,
	"/v3electionpb.Election/Observe":     true,
	"/grpc.health.v1.Health/Watch":       true,
}

// within derives a context that also ends when the server stops.
func (e drainer) within(ctx context.Context) (context.Context, func()) {
	ctx, cancel := context.WithCancel(ctx)
	stop := context.AfterFunc(e.ctx, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}

func (e drainer) unary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	if !longRunning[info.FullMethod] {
		return handler(ctx, req)
	}
	ctx, free := e.within(ctx)
	defer free()
	resp, err := handler(ctx, req)
	if err != nil && e.ctx.Err() != nil {
		return nil, rpctypes.ErrGRPCStopped
	}
	return resp, err
}

func (e drainer) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if !longRunning[info.FullMethod] {
		return handler(srv, ss)
	}
	ctx, free := e.within(ss.Context())
	defer free()
	err := handler(srv, drainingStream{ss, ctx})
	if e.ctx.Err() != nil {
		return rpctypes.ErrGRPCStopped
	}
	return err
}

type drainingStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s drainingStream) Context() context.Context { return s.ctx }

// RecvMsg also returns when the context ends. gRPC's RecvMsg would block until
// the handler returns.
func (s drainingStream) RecvMsg(m any) error {
	received := make(chan error, 1)
	go func() { received <- s.ServerStream.RecvMsg(m) }()
	select {
	case err := <-received:
		return err
	case <-s.ctx.Done():
		return status.FromContextError(s.ctx.Err()).Err()
	}
}
