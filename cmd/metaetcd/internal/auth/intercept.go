package auth

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// public lists the methods that need no login, as in etcd.
var public = map[string]bool{
	pb.Auth_Authenticate_FullMethodName:        true,
	pb.Auth_AuthStatus_FullMethodName:          true,
	grpc_health_v1.Health_Check_FullMethodName: true,
	grpc_health_v1.Health_List_FullMethodName:  true,
	grpc_health_v1.Health_Watch_FullMethodName: true,
}

// check returns an error unless the client of a call may send req. The caller
// is nil if authentication is disabled.
func (s *Service) check(ctx context.Context, req any) (*caller, error) {
	c, err := s.caller(ctx)
	if c != nil {
		err = c.checkRequest(ctx, req)
	}
	return c, grpcError(err)
}

// Unary is the interceptor that checks unary calls.
func (s *Service) Unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if public[info.FullMethod] {
		return handler(ctx, req)
	}
	c, err := s.check(ctx, req)
	if err != nil {
		return nil, err
	}
	resp, err := handler(ctx, req)
	if c == nil || err != nil {
		return resp, err
	}
	if err := c.checkResponse(ctx, resp); err != nil {
		return nil, grpcError(err)
	}
	return resp, nil
}

// Stream is the interceptor that checks streams. It checks each request when
// it arrives, so a change also applies to streams that are already open.
func (s *Service) Stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	switch {
	case public[info.FullMethod]:
	case info.FullMethod == pb.Watch_Watch_FullMethodName:
		ss = &watchStream{ServerStream: ss, service: s}
	case info.FullMethod == pb.Lease_LeaseKeepAlive_FullMethodName:
		ss = &keepAliveStream{ServerStream: ss, service: s}
	default:
		ss = checkedStream{ss, s}
	}
	return handler(srv, ss)
}

// checkedStream fails at the first request that is not permitted.
type checkedStream struct {
	grpc.ServerStream
	service *Service
}

// RecvMsg implements grpc.ServerStream.
func (s checkedStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	_, err := s.service.check(s.Context(), m)
	return err
}
