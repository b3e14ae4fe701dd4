package auth

import (
	"context"
	"errors"
	"io"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	// readAhead limits the requests of a stream that wait for a view.
	readAhead = 1024
	// maxChecks limits the leases of a stream that wait for their checks.
	maxChecks = 16_384
)

// keepAliveStream checks renewals so that none waits for another: it reads ahead,
// lets the requests that have arrived share a view, and checks their leases
// concurrently.
type keepAliveStream struct {
	grpc.ServerStream
	service *Service

	arrived chan int64 // closed after ended is set
	ended   error      // why no more requests arrive
	checked chan verdict

	// Only RecvMsg uses these.
	ready    []int64       // permitted requests
	checking map[int64]int // how many requests wait for the check of each lease
	renewing bool          // a request has been permitted
}

// verdict is the result of the check of a lease.
type verdict struct {
	lease int64
	err   error
}

// RecvMsg implements grpc.ServerStream. It returns the next request that is
// permitted. As in etcd, a request that is denied ends the stream.
func (s *keepAliveStream) RecvMsg(m any) error {
	ctx := s.Context()
	if s.checking == nil {
		s.arrived, s.checked, s.checking = make(chan int64, readAhead), make(chan verdict), map[int64]int{}
		go s.read(ctx, s.arrived) // it ends with the stream
	}
	for len(s.ready) == 0 {
		if err := s.advance(ctx); err != nil {
			return err
		}
	}
	m.(*pb.LeaseKeepAliveRequest).ID = s.ready[0]
	s.ready, s.renewing = s.ready[1:], true
	return nil
}

func (s *keepAliveStream) read(ctx context.Context, arrived chan<- int64) {
	defer close(arrived)
	for s.ended == nil {
		req := &pb.LeaseKeepAliveRequest{}
		if s.ended = s.ServerStream.RecvMsg(req); s.ended != nil {
			return
		}
		select {
		case arrived <- req.ID:
		case <-ctx.Done():
			s.ended = status.FromContextError(ctx.Err()).Err()
		}
	}
}

// advance waits for new requests or the end of a check.
func (s *keepAliveStream) advance(ctx context.Context) error {
	arrived := s.arrived
	switch {
	case arrived == nil && (len(s.checking) == 0 || !errors.Is(s.ended, io.EOF)):
		return s.ended
	case len(s.checking) >= maxChecks:
		arrived = nil
	}
	select {
	case id, open := <-arrived:
		if !open {
			s.arrived = nil
			return nil
		}
		ids := []int64{id}
		for range len(arrived) {
			ids = append(ids, <-arrived)
		}
		return grpcError(s.admit(ctx, ids))
	case v := <-s.checked:
		return grpcError(s.conclude(v))
	case <-ctx.Done():
		return grpcError(ctx.Err())
	}
}

// admit permits the requests that need no check, and starts the others' checks.
func (s *keepAliveStream) admit(ctx context.Context, ids []int64) error {
	v, err := s.service.viewWithoutMembers(ctx)
	if err != nil {
		return err
	}
	c, err := s.service.identify(ctx, v)
	if err != nil {
		return err
	}
	all := c == nil || c.writesAllKeys()
	for _, id := range ids {
		if all || c.holders.trusts(c, id) {
			s.ready = append(s.ready, id)
			continue
		}
		if s.checking[id]++; s.checking[id] > 1 {
			continue
		}
		go func() {
			select {
			case s.checked <- verdict{id, c.checkUse(ctx, id)}:
			case <-ctx.Done():
			}
		}()
	}
	return nil
}

// conclude handles the end of a check. If that could not decide, and the stream
// has other leases to renew, the requests are dropped and the client repeats them.
func (s *keepAliveStream) conclude(v verdict) error {
	requests := s.checking[v.lease]
	delete(s.checking, v.lease)
	switch {
	case v.err == nil:
		s.ready = append(s.ready, slices.Repeat([]int64{v.lease}, requests)...)
	case status.Code(v.err) != codes.Unavailable, !s.renewing && len(s.checking) == 0:
		return v.err
	}
	return nil
}
