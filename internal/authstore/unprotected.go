package authstore

import "context"

// Unprotected reports whether, as far as this process knows, authentication has
// never been enabled. It sends no request.
//
// Authentication is enabled only after LeaveFirstVersion, or by an import that sets
// NeedsAuth. After the former, no write and no linearizable read succeeds in the first
// version of the topology. So such a request needs no Load, provided that its context
// comes from WithCheck.
func (s *Store) Unprotected() bool {
	v := s.cfg.Now()
	return v.Unprotected && s.endedEpoch.Load() != v.Clock.Epoch()
}

type checkKey struct{}

// WithCheck returns a context for a request that was admitted because the meta
// cluster was Unprotected. Before the request is routed to a later version of
// the topology, check is called, and its error ends the request.
func WithCheck(ctx context.Context, check func() error) context.Context {
	return context.WithValue(ctx, checkKey{}, check)
}

// Check calls the function given to WithCheck, if there is one.
func Check(ctx context.Context) error {
	if check, ok := ctx.Value(checkKey{}).(func() error); ok {
		return check()
	}
	return nil
}
