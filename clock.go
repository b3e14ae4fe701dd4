package metaetcd

import (
	"context"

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
