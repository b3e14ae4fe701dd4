package auth

import (
	"bytes"
	"cmp"
	"context"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcdauth "go.etcd.io/etcd/server/v3/auth"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"github.com/metaetcd/metaetcd/internal/authstore"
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
	source := s.views.current
	if r, ok := req.(*pb.LeaseTimeToLiveRequest); ok && !r.Keys {
		source = s.viewWithoutMembers
	}
	v, err := source(ctx)
	if err != nil {
		return nil, err
	}
	c, err := s.identify(ctx, v)
	if c == nil {
		return nil, grpcError(err)
	}
	epoch := s.cfg.Leases.Epoch()
	err = c.checkRequest(ctx, req)
	if status.Code(err) == codes.Unavailable && s.epochEnds(ctx, epoch) {
		return s.check(ctx, req)
	}
	return c, grpcError(err)
}

// epochEnds waits for a change of the topology, if one is under way, and reports
// whether an epoch has ended. The end of an epoch explains why the check of a lease
// has timed out.
func (s *Service) epochEnds(ctx context.Context, epoch int64) bool {
	_, err := s.views.current(ctx)
	return err == nil && s.cfg.Leases.Epoch() != epoch
}

// checkAgain repeats the check of a call that has waited, before it sends a
// response. was is the caller of the first check. Its token may have expired
// since, but its password must not have changed.
func (s *Service) checkAgain(ctx context.Context, was *caller, req any) error {
	if was == nil {
		if s.unprotected() { // The response is older than any change of that.
			return nil
		}
		_, err := s.check(ctx, req)
		return err
	}
	v, err := s.views.current(ctx)
	if err != nil || !v.data.enabled || v.generation == was.view.generation {
		return err
	}
	name := was.info.Username
	if !bytes.Equal(v.data.users[name].GetPassword(), was.view.data.users[name].GetPassword()) {
		return rpctypes.ErrGRPCInvalidAuthToken
	}
	c := &caller{view: v, info: &etcdauth.AuthInfo{Username: name, Revision: v.Revision()}, holders: s.holders}
	return grpcError(c.checkRequest(ctx, req))
}

// waits reports whether a request may wait indefinitely for its responses.
func waits(method string) bool {
	return method == v3lockpb.Lock_Lock_FullMethodName || method == v3electionpb.Election_Campaign_FullMethodName ||
		method == v3electionpb.Election_Observe_FullMethodName
}

// Unary is the interceptor that checks unary calls.
func (s *Service) Unary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (resp any, err error) {
	if public[info.FullMethod] {
		return handler(ctx, req)
	}
	var c *caller
	var refused error
	check := sync.OnceValue(func() error {
		c, refused = s.check(ctx, req)
		return refused
	})
	switch {
	case noticesTopology(req) && s.unprotected():
		resp, err = handler(authstore.WithCheck(ctx, check), req)
	case s.mayRunAhead(req):
		var checking sync.WaitGroup
		checking.Go(func() { _ = check() })
		resp, err = handler(ctx, req)
		checking.Wait()
	case check() == nil:
		resp, err = handler(ctx, req)
	}
	if err = cmp.Or(refused, err); err == nil && c != nil {
		err = grpcError(c.complete(ctx, resp))
	}
	if err == nil && waits(info.FullMethod) {
		err = s.checkAgain(ctx, c, req)
	}
	if err != nil {
		return nil, err
	}
	return resp, nil
}

// Anonymous reports whether the client of a call lacks a login that it needs. It
// serves to limit such calls apart from the others, and may be out of date.
func (s *Service) Anonymous(ctx context.Context) bool {
	if s.unprotected() {
		return false
	}
	v, err := s.views.currentUnlessLate(ctx, patience)
	if err != nil {
		v, _ = s.views.last()
	}
	if v == nil {
		return true
	}
	_, err = s.identify(ctx, v)
	return err != nil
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
		ss = &checkedStream{ServerStream: ss, service: s, method: info.FullMethod}
	}
	return handler(srv, ss)
}

// checkedStream is a stream with one request, and fails if that is not permitted.
type checkedStream struct {
	grpc.ServerStream
	service *Service
	method  string

	req     any
	caller  *caller
	recheck bool // the next response needs a check
}

// RecvMsg implements grpc.ServerStream.
func (s *checkedStream) RecvMsg(m any) (err error) {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	s.req = m
	if s.recheck = noticesTopology(m) && s.service.unprotected(); !s.recheck {
		s.caller, err = s.service.check(s.Context(), m)
	}
	return err
}

// SendMsg implements grpc.ServerStream. A range or a snapshot is of one revision,
// so it may go on once it has begun.
func (s *checkedStream) SendMsg(m any) error {
	if s.recheck || waits(s.method) {
		if err := s.service.checkAgain(s.Context(), s.caller, s.req); err != nil {
			return err
		}
		s.recheck = false
	}
	return s.ServerStream.SendMsg(m)
}
