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
				return serve(ctx, e.authView())
			})
		},
		Now:               func() authstore.View { return p.Now().authView() },
		LeaveFirstVersion: func(ctx context.Context) error { return p.NewMover().LeaveFirstVersion(ctx) },
	})
}

func (e *Engine) authView() authstore.View {
	return authstore.View{
		Members:     e.Members,
		Home:        e.id.Home,
		Clock:       e.Clock,
		Coordinator: e.coordinator().KV(),
		ClusterID:   e.id.ClusterID,
		Leases:      e.Leases,
		Keys:        e.Reads,
		Unprotected: e.unprotected() && !e.Stopper.Stopped(),
		Superseded:  e.superseded,
	}
}

// unprotected reports whether enabling authentication takes a later version of
// the topology than the engine's.
func (e *Engine) unprotected() bool { return !e.record.HasChanged() && !e.record.NeedsAuth }
