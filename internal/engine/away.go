package engine

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Patient reports whether members that are away are waited for endlessly.
func (e *Engine) Patient() bool { return e.cfg.AwayTimeout == 0 }

// Awaiting is a request's context while it needs the members of a range: it ends when one of them has been away for AwayTimeout. What it returns
// with it must be called with the request's error, and says so then.
func (e *Engine) Awaiting(ctx context.Context, key, end []byte) (_ context.Context, done func(error) error) {
	if e.Patient() {
		return ctx, func(err error) error { return err }
	}
	return e.AwaitingOn(ctx, e.Reads.MembersOf(key, end))
}

// AwaitingOn is Awaiting for what needs some members.
func (e *Engine) AwaitingOn(ctx context.Context, members []int) (_ context.Context, done func(error) error) {
	lives := make([]context.Context, 0, len(members))
	for _, i := range members {
		lives = append(lives, e.Members[i].Awaited())
	}
	return syncutil.Until(ctx, lives...)
}
