package server

import (
	"context"
	"path"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// validator rejects a malformed request, such as a transaction with an empty
// operation. Its interceptors follow the receiver's, so no other reads such a
// request. As in etcd, validation comes before the checks of limits and permissions.
type validator func(ctx context.Context, method string, req proto.Message) error

func (v validator) check(ctx context.Context, fullMethod string, req any) error {
	m, _ := req.(proto.Message)
	return v(ctx, path.Base(fullMethod), m)
}

func (v validator) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	if err := v.check(ctx, info.FullMethod, req); err != nil {
		return nil, err
	}
	return handler(ctx, req)
}

func (v validator) stream(srv any, ss grpc.ServerStream, info *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	return handler(srv, validatedStream{ss, v, info.FullMethod})
}

type validatedStream struct {
	grpc.ServerStream
	validator  validator
	fullMethod string
}

// RecvMsg implements grpc.ServerStream.
func (s validatedStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	return s.validator.check(s.Context(), s.fullMethod, m)
}
