package engine

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// WaitsForever reports whether requests wait for unavailable members without a
// timeout.
func (e *Engine) Patient() bool { return e.cfg.AwayTimeout == 0 }

// WithRangeTimeout returns a context that ends once a member of the range has
// been unavailable for AwayTimeout. The caller must pass the request's error to
// done, which replaces it if that timeout ended the request.
func (e *Engine) Awaiting(ctx context.Context, key, end []byte) (_ context.Context, done func(error) error) {
	if e.Patient() {
		return ctx, func(err error) error { return err }
	}
	return e.AwaitingOn(ctx, e.Reads.MembersOf(key, end))
}

// WithMembersTimeout is WithRangeTimeout for a list of members.
func (e *Engine) AwaitingOn(ctx context.Context, members []int) (_ context.Context, done func(error) error) {
	lives := make([]context.Context, 0, len(members))
	for _, i := range members {
		lives = append(lives, e.Members[i].Awaited())
	}
	return syncutil.Until(ctx, lives...)
}
