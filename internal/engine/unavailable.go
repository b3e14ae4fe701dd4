package engine

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// WithRangeTimeout returns a context that ends once a member that may hold keys of the range has
// been unavailable for Config.AwayTimeout. The caller must pass the request's error to done. If
// that timeout ended the request, done returns the timeout's error instead.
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
