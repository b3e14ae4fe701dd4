// Package auth implements etcd's Auth service for `metaetcd serve`, and checks the
// permissions of the requests to all other services. For example, it denies a put of /b
// to a user whose role covers only /a. The decision is made by etcd's own package auth,
// on the users and roles that package authstore keeps.
//
// The checks run in gRPC interceptors, which the JSON gateway and websockets pass
// through too. Each request of a stream is checked when it arrives. The lock and
// election services call the library directly, so the interceptor checks in advance
// everything that they will do for the caller, and again before each response.
//
// # Changes
//
// Reading the users and roles for each request would add a round trip. So a server, one
// process of `metaetcd serve`, caches them for 100 ms from when it sent the read. In
// return, a change is acknowledged only 110 ms after all members have stored it. This
// assumes that the rates of the servers' clocks differ by less than a tenth.
//
// For example, one server sends a read at 0 ms, and gets a state in which alice may put
// /a. At 5 ms, another server has stored the removal of that permission on all members.
// The first server still lets alice put /a until 100 ms. The second acknowledges the
// change at 115 ms, when every server refuses her.
//
// A request waits for a fresh state for up to 5 s, or a minute during a change of the
// topology, and is then rejected. Two kinds of request need no member for their check
// (shortcuts.go):
//
//   - Writes and linearizable reads need none while the topology has never changed.
//     Enabling authentication would change it, so their success proves that
//     authentication is still off.
//   - Keep-alives and TimeToLive requests use the coordinator's copy of the users if no
//     member responds in time.
//
// # Leases
//
// To check a user's permission for a lease, a server must ask every member for the
// lease's keys, so one slow member could end everyone's leases. A user who has granted
// a lease, or has passed the check once, therefore becomes a holder (holders.go). A
// holder's requests run at once, and the check follows in the background. They wait
// briefly for the check if users or roles have changed. Other users, and every Revoke,
// always wait.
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
