package member

import (
	"context"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// health is what this process knows of a member's availability.
type health int

const (
	healthy health = iota
	// suspect: a request got no response. Transactions across members wait for
	// a response before they lock anything, and nothing else is affected.
	suspect
	// down: the member's stream broke off. In addition, callers that can do
	// without the member stop waiting for it.
	down
)

// availability is a member's health, with contexts for callers that wait on it.
type availability struct {
	mu      sync.Mutex
	health  health
	lasts   context.Context // ends when the member goes down
	end     context.CancelCauseFunc
	awaited context.Context // ends when it has been down for AwayTimeout
	giveUp  context.CancelCauseFunc
	timer   *time.Timer // calls giveUp
}

func newAvailability() *availability {
	a := &availability{}
	a.lasts, a.end = context.WithCancelCause(context.Background())
	a.awaited, a.giveUp = context.WithCancelCause(context.Background())
	return a
}

// transition changes the member's health to next if it is one of from, and
// reports whether it did.
func (m *Member) transition(next health, from ...health) bool {
	a := m.availability
	a.mu.Lock()
	defer a.mu.Unlock()
	if !slices.Contains(from, a.health) {
		return false
	}
	switch {
	case a.health == down:
		a.lasts, a.end = context.WithCancelCause(context.Background())
		if a.timer != nil && !a.timer.Stop() {
			a.awaited, a.giveUp = context.WithCancelCause(context.Background())
		}
	case next == down:
		a.end(wire.Away(m.Name))
		if giveUp := a.giveUp; m.AwayTimeout > 0 {
			a.timer = time.AfterFunc(m.AwayTimeout, func() { giveUp(wire.Name(m.Name, rpctypes.ErrGRPCNoLeader)) })
		}
	}
	a.health = next
	return true
}

// NoteAway notes that the member did not answer a transaction across members: the next ones await it before they lock anything.
func (m *Member) NoteAway() { m.transition(suspect, healthy) }

// NoteUnwatched notes that the member's stream broke off, and reports whether it was there before.
func (m *Member) NoteUnwatched() bool { return m.transition(down, healthy, suspect) }

// NoteWatched notes that the member's stream is there, and reports whether it was not before.
func (m *Member) NoteWatched() bool { return m.transition(healthy, down) }

// Away reports whether the member is suspect or down.
func (m *Member) Away() bool {
	m.availability.mu.Lock()
	defer m.availability.mu.Unlock()
	return m.availability.health != healthy
}

// AwaitBack waits until the member answers if it is away, and returns at once if not. It asks again and again, and gives each request
// the timeout. It fails only with the context's error.
func (m *Member) AwaitBack(ctx context.Context, timeout time.Duration) error {
	if !m.Away() {
		return nil
	}
	// The first request waits, too: a member may respond to reads and still fail
	// every transaction at once, and its callers must not spin.
	if !new(syncutil.Backoff).Wait(ctx) {
		return ctx.Err()
	}
	policy := syncutil.RetryPolicy{Retryable: func(error) bool { return m.Away() }, AttemptTimeout: timeout}
	if _, err := syncutil.Retry(ctx, policy, m.Revision); err != nil {
		return ctx.Err()
	}
	m.transition(healthy, suspect)
	return nil
}

// There returns a context that ends when the member's stream breaks off, because the member is away, and has ended as long as there is no
// stream. Until one was asked for, it lasts. Its cause is wire.ErrAway.
func (m *Member) There() context.Context {
	m.availability.mu.Lock()
	defer m.availability.mu.Unlock()
	return m.availability.lasts
}

// Awaited returns a context that ends when the member has been away for longer than Config.AwayTimeout, and has ended until it is back. Its
// cause names the member.
func (m *Member) Awaited() context.Context {
	m.availability.mu.Lock()
	defer m.availability.mu.Unlock()
	return m.availability.awaited
}

// Watched reports whether the member's stream is there, or has not been asked for yet.
func (m *Member) Watched() bool { return m.There().Err() == nil }
