// Package auth implements etcd's Auth service for a meta cluster, and checks
// the requests of all other services. etcd's own package auth decides what a
// user may do. docs/architecture/auth.md explains the design.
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
	// is above known. Generation 0 means that nothing was ever stored.
	Load(ctx context.Context, known int64) (generation int64, value []byte, err error)
	// Swap stores value as generation old+1 if old is current. It returns once
	// every later Load is sure to see it.
	Swap(ctx context.Context, old int64, value []byte) (ok bool, err error)
	// Settle completes a Swap that was interrupted, so that every later Load
	// sees the same state.
	Settle(ctx context.Context) error
	// ExcludeOldReleases stops the processes of releases that know no users,
	// and keeps them from opening the meta cluster. It is idempotent.
	ExcludeOldReleases(ctx context.Context) error
}

// Config holds the dependencies of a Service.
type Config struct {
	Storage Storage
	// LeaseKeys lists the keys that are attached to a lease. An unknown lease
	// has none.
	LeaseKeys func(ctx context.Context, id int64) ([][]byte, error)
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
	renewals   *renewals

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
		cfg: cfg, bcryptCost: o.bcryptCost, tokens: tokens, renewals: newRenewals(),
		views:    newViews(ctx, cfg.Storage, tokens.provider, cfg.Logger),
		changing: semaphore.NewWeighted(1),
		logins:   semaphore.NewWeighted(maxLogins * minLoginBytes),
		hashing:  semaphore.NewWeighted(int64(max(runtime.GOMAXPROCS(0)/2, 1))),
	}, nil
}

// Close waits for the background work to end.
func (s *Service) Close() { s.views.close() }
