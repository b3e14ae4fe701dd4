package auth

import (
	"context"
	"time"

	lru "github.com/hashicorp/golang-lru/v2"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

const (
	// recheckTimeout limits how long the check of one lease may delay a renewal
	// that could go ahead without it.
	recheckTimeout = 500 * time.Millisecond
	// recheckCooldown is how long a stream reads no keys after a failed read.
	recheckCooldown = 2 * time.Second
	// maxRenewals limits the renewals that a server remembers.
	maxRenewals = 200_000
)

// renewal is a user's right to renew a lease, by one generation of the state.
type renewal struct {
	user              string
	lease, generation int64
}

// renewals holds the renewals whose last check passed.
type renewals = lru.Cache[renewal, struct{}]

func newRenewals() *renewals {
	r, _ := lru.New[renewal, struct{}](maxRenewals) // the size is valid
	return r
}

// keepAliveStream checks each renewal by the keys of its lease. Reading them
// takes all members, but one unavailable member must not make leases expire.
// So while the keys cannot be read, the result of the last check stands.
type keepAliveStream struct {
	grpc.ServerStream
	service *Service

	renewing bool      // a request has passed
	retryAt  time.Time // the end of the cooldown
}

// RecvMsg implements grpc.ServerStream.
func (s *keepAliveStream) RecvMsg(m any) error {
	for {
		if err := s.ServerStream.RecvMsg(m); err != nil {
			return err
		}
		req, _ := m.(*pb.LeaseKeepAliveRequest)
		pass, err := s.check(s.Context(), req.GetID())
		if pass || err != nil {
			s.renewing = true
			return grpcError(err)
		}
	}
}

// check reports whether a renewal may go ahead. It returns neither true nor an
// error if it cannot decide, and the stream has other leases to renew. The
// request is then dropped, and the client repeats it.
func (s *keepAliveStream) check(ctx context.Context, id int64) (pass bool, err error) {
	c, err := s.service.caller(ctx)
	if err != nil {
		return false, err
	}
	if c == nil || c.writesAllKeys() {
		return true, nil
	}
	this := renewal{c.info.Username, id, c.view.generation}
	_, passed := s.service.renewals.Get(this)
	if time.Now().Before(s.retryAt) {
		return passed, nil
	}
	urgent := passed || s.renewing
	if urgent {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, recheckTimeout)
		defer cancel()
	}
	switch err = c.checkLeaseWrite(ctx, id); {
	case err == nil:
		s.service.renewals.Add(this, struct{}{})
		return true, nil
	case status.Code(err) != codes.Unavailable:
		s.service.renewals.Remove(this)
	case urgent:
		s.retryAt = time.Now().Add(recheckCooldown)
		return passed, nil
	}
	return false, err
}
