// Package auth implements etcd's Auth service for `metaetcd serve`, and checks the
// permissions of the requests to all other services. For example, it denies a put of
// /b to a user whose role covers only /a. The decision is made by etcd's own package
// auth, on the users and roles that package authstore keeps.
// docs/architecture/auth.md explains the design.
package auth

import (
	"context"
	"runtime"

	"go.uber.org/zap"
	"golang.org/x/sync/semaphore"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Storage holds the encoded users and roles that all servers share.
type Storage interface {
	// Load returns a state that is at least as new as every change that was
	// acknowledged before the call. It returns no value unless the generation
	// is above known. Generation 0 means that nothing was ever stored. It
	// wraps authstore.ErrPaused if ctx has ended during a change of the topology.
	Load(ctx context.Context, known int64) (generation int64, value []byte, err error)
	// LoadCopy is like Load, but needs only the coordinator, and may miss
	// changes. It brings Unprotected up to date.
	LoadCopy(ctx context.Context, known int64) (generation int64, value []byte, err error)
	// Unprotected reports whether authentication has never been enabled, as far
	// as this process knows. If it has, a request with a context from
	// authstore.WithCheck finds out.
	Unprotected() bool
	// Swap stores value as generation old+1 if old is current. It returns once
	// every later Load is sure to see it.
	Swap(ctx context.Context, old int64, value []byte) (ok bool, err error)
	// Settle completes a Swap that was interrupted, so that every later Load
	// sees the same state.
	Settle(ctx context.Context) error
	// LeaveFirstVersion ends the version of the topology in which servers skip the
	// check of permissions. It is idempotent.
	LeaveFirstVersion(ctx context.Context) error
}

// Config holds the dependencies of a Service.
type Config struct {
	Storage Storage
	Leases  Leases
	// Header returns the header for a response.
	Header func(context.Context) *pb.ResponseHeader
	// CertificateLogin makes the common name of a verified client certificate
	// count as a login.
	CertificateLogin bool
	Logger           *zap.Logger
}

// Service is etcd's Auth service. Its interceptors, Unary and Stream, must be
// installed on every gRPC server that it is registered with.
type Service struct {
	pb.UnsafeAuthServer
	cfg        Config
	bcryptCost int
	tokens     *tokens
	views      *views
	copies     *views // from Storage.LoadCopy
	holders    *holders

	changing *semaphore.Weighted // allows one change at a time
	logins   *semaphore.Weighted // bytes of the waiting and running logins
	hashing  *semaphore.Weighted // running logins
}

// New returns a Service that the caller must close. It does not contact the
// storage.
func (o *Options) New(ctx context.Context, cfg Config) (*Service, error) {
	tokens, err := o.newTokens()
	if err != nil {
		return nil, err
	}
	return &Service{
		cfg: cfg, bcryptCost: o.bcryptCost, tokens: tokens,
		views:    newViews(ctx, cfg.Storage.Load, tokens.provider, cfg.Logger),
		copies:   newViews(ctx, cfg.Storage.LoadCopy, tokens.provider, zap.NewNop()),
		holders:  newHolders(ctx, cfg.Leases),
		changing: semaphore.NewWeighted(1),
		logins:   semaphore.NewWeighted(maxLogins * minLoginBytes),
		hashing:  semaphore.NewWeighted(int64(max(runtime.GOMAXPROCS(0)/2, 1))),
	}, nil
}

// Close waits for the background work to end.
func (s *Service) Close() {
	s.holders.close()
	s.copies.close()
	s.views.close()
}
