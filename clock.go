package metaetcd

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/engine"
)

// Revision returns the current revision. It covers every write that any process
// acknowledged before the call, and can be read at once. Like a linearizable
// Get, Revision reads the clock and waits for that revision to close.
func (c *Client) Revision(ctx context.Context) (rev int64, err error) {
	err = c.process.Route(ctx, func(ctx context.Context, e *engine.Engine) (err error) {
		rev, err = e.Reads.Revision(ctx)
		return err
	})
	return rev, publicError(err)
}

// ClosedRevision returns the revision up to which this process knows the
// outcome of every write. It sends no request, and its result never decreases.
//
// The result may be below a revision that the client has already returned, such
// as that of a write it has just acknowledged. Serializable reads are served at
// or above the higher of the two.
func (c *Client) ClosedRevision() int64 { return c.process.Closed() }

// WrongCoordinatorError reports that the coordinator's endpoints now lead to a
// different etcd cluster than the recorded one. Requests that need the
// coordinator fail with it for as long as that is so. A coordinator that has
// lost its data must therefore come back with the same etcd cluster ID.
//
// [New] reports the same condition as a [*TopologyError] of kind
// [ErrWrongCoordinator].
type WrongCoordinatorError struct {
	// Want is the recorded etcd cluster ID. Got is the ID of the cluster that
	// responded.
	Want, Got uint64
}

func (e *WrongCoordinatorError) Error() string { return (*clock.WrongCoordinatorError)(e).Error() }

// ForeignCoordinatorError reports that the coordinator has lost its data and
// now serves another meta cluster or another application. Requests that need
// the coordinator fail with it.
//
// [New] reports the same condition as a [*TopologyError] of kind
// [ErrForeignCoordinator], or [ErrNotEmpty] if the keys are not metaetcd's.
type ForeignCoordinatorError struct {
	Key     []byte // the first foreign key, or nil
	Cluster uint64 // ID of the meta cluster that owns the clock, or 0 if unknown
}

func (e *ForeignCoordinatorError) Error() string { return (*clock.ForeignCoordinatorError)(e).Error() }
