package auth

import (
	"context"
	"sync/atomic"
)

// User returns the user of a call, or nothing. It never waits, so it may be out of
// date, and must not decide what the call may do.
func (s *Service) User(ctx context.Context) string {
	v, _ := s.views.last()
	if v == nil {
		return ""
	}
	c, _ := s.identify(ctx, v)
	if c == nil {
		return ""
	}
	return c.info.Username
}

type witnessKey struct{}

// WithWitness returns a context for a call, and a function that returns the user
// as whom the call has been checked, or nothing.
func WithWitness(ctx context.Context) (_ context.Context, user func() string) {
	seen := new(atomic.Pointer[string])
	seen.Store(new(""))
	return context.WithValue(ctx, witnessKey{}, seen), func() string { return *seen.Load() }
}

func tellWitness(ctx context.Context, user string) {
	if seen, ok := ctx.Value(witnessKey{}).(*atomic.Pointer[string]); ok {
		seen.Store(new(user))
	}
}
