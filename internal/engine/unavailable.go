package engine

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// WithRangeTimeout returns a context that ends once a member of the range has
// been unavailable for AwayTimeout. The caller must pass the request's error to
// done, which replaces it if that timeout ended the request.
func (e *Engine) WithRangeTimeout(ctx context.Context, key, end []byte) (_ context.Context, done func(error) error) {
	if e.Process.cfg.AwayTimeout == 0 {
		return ctx, func(err error) error { return err }
	}
	members := e.Reads.MembersOf(key, end)
	memberCtxs := make([]context.Context, 0, len(members))
	for _, i := range members {
		memberCtxs = append(memberCtxs, e.Members[i].TimeoutContext())
	}
	return syncutil.Until(ctx, memberCtxs...)
}
