package engine

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/authstore"
)

// NewAuthStore returns a store of users and roles that follows the process's
// engines. It stops with the process.
func (p *Process) NewAuthStore() *authstore.Store {
	return authstore.New(authstore.Config{
		Stopper: p.stopper,
		Route: func(ctx context.Context, serve func(context.Context, authstore.View) error) error {
			return p.Route(ctx, func(ctx context.Context, e *Engine) error {
				ctx, cancel := e.Stopper.WithContext(ctx)
				defer cancel()
				return serve(ctx, authstore.View{Members: e.Members, Home: e.id.Home, Clock: e.Clock})
			})
		},
		ExcludeOldReleases: func(ctx context.Context) error { return p.NewMover().ExcludeOldReleases(ctx) },
	})
}
