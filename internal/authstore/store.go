// Package authstore keeps the users and roles of a meta cluster, as one opaque
// value with a generation. Every member has it, and the coordinator has a copy.
// The package also gives the servers what they need to check the use of leases.
//
// A change commits on the home member, is then spread, and is acknowledged once
// all have it. So any one member can serve a read. A full member takes no
// change, so the copy stands in for it, also as the place to commit (copy.go). A
// move copies the newest generation to its targets in the freeze.
//
// # Invariants
//
//   - A member's generation never decreases. Only the home member or, while that
//     is full, the copy is given a generation that none has yet, so each
//     generation has one value.
//   - A read uses a member without the copy only if the member has space.
//   - Every request to a member, even a read, demands that no freeze has begun
//     since the clock's epoch. A member that has left can therefore neither take
//     a change nor serve the state that it left with.
//   - A member that has lost its records is never taken for one without users.
//   - No error contains a value.
package authstore

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// attemptTimeout limits one attempt, so that a request that hangs is sent again.
const attemptTimeout = wire.CommitTimeout

// Config ties a Store to its process.
type Config struct {
	Stopper *syncutil.Stopper
	// Route calls serve with the topology in force, and again with the next if
	// that changes. The context of serve ends with its version.
	Route func(ctx context.Context, serve func(ctx context.Context, v View) error) error
	// Now returns the newest view, which may have been superseded.
	Now func() View
	// ExcludeOldReleases implements the Store's method.
	ExcludeOldReleases func(ctx context.Context) error
}

// View is one version of the topology.
type View struct {
	Members []*member.Member
	Home    int // an index of Members
	Clock   *clock.Clock

	Coordinator pb.KVClient
	ClusterID   uint64 // of the meta cluster
	Leases      *lease.Lessor
	Keys        lease.KeyReader
	Unprotected bool // authentication cannot be enabled in this version

	Superseded func() bool // reports whether the process knows of a later version
}

// Store reads and changes the users and roles. It is safe for concurrent use.
type Store struct {
	cfg Config

	loads   *syncutil.Batcher[struct{}, error]
	fastest atomic.Int64                // index of the member that served the last load
	newest  atomic.Pointer[format.Auth] // the highest generation that was loaded

	informed   atomic.Bool        // newest has been current, or authentication disabled, at some time
	endedEpoch syncutil.Watermark // the last epoch that the coordinator was seen to have left
	unsettled  atomic.Int64       // calls of settleLater that have not been served
	refusals   atomic.Int64       // reads that have found the members in a freeze
}

// New returns a Store. It starts nothing.
func New(cfg Config) *Store {
	s := &Store{cfg: cfg}
	s.newest.Store(&format.Auth{})
	s.loads = s.newLoads()
	return s
}

// ExcludeOldReleases stops the running processes of releases that do not check
// users, and keeps them from opening the meta cluster again. The first call
// pauses all requests briefly, and needs all clusters. Later ones change nothing.
func (s *Store) ExcludeOldReleases(ctx context.Context) error { return s.cfg.ExcludeOldReleases(ctx) }

// persist repeats an attempt while a member is unavailable or in a freeze.
var persist = syncutil.RetryPolicy{
	Retryable:      func(err error) bool { return wire.IsTransient(err) || errors.Is(err, member.ErrFrozen) },
	AttemptTimeout: attemptTimeout,
}

// run repeats an attempt until it succeeds or fails for good, across changes of
// the topology.
func (s *Store) run(ctx context.Context, attempt func(ctx context.Context, v View) error) error {
	return s.cfg.Route(ctx, func(ctx context.Context, v View) error {
		return persist.Do(ctx, func(ctx context.Context) error {
			err := attempt(ctx, v)
			if errors.Is(err, member.ErrFrozen) {
				if _, err := v.Clock.Sync(ctx); err != nil {
					return err
				}
			}
			return err
		})
	})
}

// txn runs operations on a member. It fails with member.ErrFrozen if v may no
// longer be in force: a later version needs a freeze of all of v's members.
func (v View) txn(ctx context.Context, i int, ops ...*pb.RequestOp) ([]*pb.ResponseOp, error) {
	m := v.Members[i]
	resp, err := m.Txn(ctx, &pb.TxnRequest{
		Compare: []*pb.Compare{request.Unfrozen(v.Clock.Epoch())},
		Success: ops,
		Failure: []*pb.RequestOp{request.Range(&pb.RangeRequest{Key: []byte(format.KeyFence)})},
	})
	switch {
	case err != nil:
		return nil, err
	case resp.Succeeded:
		return resp.Responses, nil
	case len(resp.Responses[0].GetResponseRange().GetKvs()) == 0:
		return nil, fmt.Errorf("metaetcd: member %s has lost its data", m.Name)
	}
	return nil, member.ErrFrozen
}

// read reads a member's version linearizably and, if asked, its state.
func (v View) read(ctx context.Context, i int, state bool) (format.Auth, error) {
	responses, err := v.txn(ctx, i, request.ReadAuth(state)...)
	if err != nil {
		return format.Auth{}, err
	}
	a, err := request.ParseAuth(responses)
	return a, wire.WithMember(v.Members[i].Name, err)
}
