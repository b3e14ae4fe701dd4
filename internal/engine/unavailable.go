package engine

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// WaitsForever reports whether requests wait for unavailable members without a
// timeout.
func (p *Process) WaitsForever() bool { return p.cfg.AwayTimeout == 0 }

// WithRangeTimeout returns a context that ends once a member of the range has
// been unavailable for AwayTimeout. The caller must pass the request's error to
// done, which replaces it if that timeout ended the request.
func (e *Engine) WithRangeTimeout(ctx context.Context, key, end []byte) (_ context.Context, done func(error) error) {
	if e.Process.WaitsForever() {
		return ctx, func(err error) error { return err }
	}
	return e.WithMembersTimeout(ctx, e.Reads.MembersOf(key, end))
}

// WithMembersTimeout is WithRangeTimeout for a list of members.
func (e *Engine) WithMembersTimeout(ctx context.Context, members []int) (_ context.Context, done func(error) error) {
	memberCtxs := make([]context.Context, 0, len(members))
	for _, i := range members {
		memberCtxs = append(memberCtxs, e.Members[i].TimeoutContext())
	}
	return syncutil.Until(ctx, memberCtxs...)
}
