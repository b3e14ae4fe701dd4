package server

import (
	"context"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// limits rejects oversized and excess requests with etcd's errors. It covers
// only the KV and Lease services, so an overloaded server still reports its
// status, and calls that wait for a lock do not count.
type limits struct {
	bytes    int
	requests int64
	inFlight atomic.Int64
}

func (l *limits) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if !strings.HasPrefix(info.FullMethod, "/etcdserverpb.KV/") && !strings.HasPrefix(info.FullMethod, "/etcdserverpb.Lease/") {
		return handler(ctx, req)
	}
	if m, ok := req.(proto.Message); ok && proto.Size(m) > l.bytes {
		return nil, rpctypes.ErrGRPCRequestTooLarge
	}
	defer l.inFlight.Add(-1)
	if l.inFlight.Add(1) > l.requests {
		return nil, rpctypes.ErrGRPCRequestTooManyRequests
	}
	return handler(ctx, req)
}
