package member

import (
	"context"
	"slices"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// health is what this process knows of a member's availability.
type health int

const (
	healthy health = iota
	// suspect means that a request got no response. Cross-member transactions
	// then wait for a response before they lock anything. Nothing else is
	// affected.
	suspect
	// down means that the member's stream has failed. In addition, callers that
	// can do without the member stop waiting for it.
	down
)

// availability is a member's health, with contexts for callers that wait on it.
type availability struct {
	mu       sync.Mutex
	health   health
	silence  wire.OutageTimer // lasts while it is down
	up       context.Context  // ends when the member goes down
	cancelUp context.CancelCauseFunc
	timeout  context.Context // ends when it has been down for AwayTimeout
	expire   context.CancelCauseFunc
	timer    *syncutil.AwakeTimer // calls expire
}

func newAvailability() *availability {
	a := &availability{}
	a.up, a.cancelUp = context.WithCancelCause(context.Background())
	a.timeout, a.expire = context.WithCancelCause(context.Background())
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
		a.silence.End()
		m.recoveries.Add(1)
		a.up, a.cancelUp = context.WithCancelCause(context.Background())
		if a.timer != nil && !a.timer.Stop() {
			a.timeout, a.expire = context.WithCancelCause(context.Background())
		}
	case next == down:
		a.silence.Begin()
		a.cancelUp(wire.Unavailable(m.Name))
		if expire := a.expire; m.AwayTimeout > 0 {
			a.timer = syncutil.AfterAwake(m.AwayTimeout, func() {
				expire(wire.WithMember(m.Name, rpctypes.ErrGRPCNoLeader))
			})
		}
	}
	a.health = next
	return true
}

// MarkSuspect records that the member did not respond to a cross-member
// transaction. Later ones wait for it before they lock anything.
func (m *Member) MarkSuspect() { m.transition(suspect, healthy) }

// MarkDown records that the member's stream has failed, and reports whether it
// was up before.
func (m *Member) MarkDown() bool { return m.transition(down, healthy, suspect) }

// MarkUp records that the member's stream is up, and reports whether it was
// down before.
func (m *Member) MarkUp() bool { return m.transition(healthy, down) }

// Recoveries counts how often the member has returned after it was down, or StillFull
// has found that it has space again.
func (m *Member) Recoveries() int64 { return m.recoveries.Load() }

// Unavailable reports whether the member is suspect or down.
func (m *Member) Unavailable() bool {
	m.availability.mu.Lock()
	defer m.availability.mu.Unlock()
	return m.availability.health != healthy
}

// NoLeader reports whether the member has been down for wire.NoLeaderAfter.
func (m *Member) NoLeader() bool { return m.availability.silence.NoLeader() }

// WaitAvailable polls an unavailable member until it responds, with a new request
// after each timeout. A late response still counts, because the member may only be
// slow. It returns at once if the member is healthy, and fails only with ctx's error.
func (m *Member) WaitAvailable(ctx context.Context, timeout time.Duration) error {
	if !m.Unavailable() {
		return nil
	}
	// Back off before the first request too. A member may respond to reads and
	// still fail every transaction at once, and its callers must not spin.
	if !new(syncutil.Backoff).Wait(ctx) {
		return ctx.Err()
	}
	policy := syncutil.RetryPolicy{Retryable: func(error) bool { return m.Unavailable() }, AttemptTimeout: timeout}
	var polls sync.WaitGroup
	defer polls.Wait()
	polling, stop := context.WithCancel(ctx)
	defer stop()
	err := policy.Do(ctx, func(attempt context.Context) error {
		result := make(chan error, 1)
		polls.Go(func() { result <- m.poll(polling, max(timeout, wire.CommitTimeout)) })
		select {
		case err := <-result:
			return err
		case <-attempt.Done():
			return attempt.Err()
		}
	})
	if err != nil {
		return ctx.Err()
	}
	return nil
}

// poll sends one read. A member that responds is no longer suspect.
func (m *Member) poll(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_, err := m.Revision(ctx)
	if err == nil {
		m.transition(healthy, suspect)
	}
	return err
}

// UpContext returns a context that ends, with the cause wire.ErrUnavailable,
// when the member goes down. While the member is down, the context has already
// ended. A member counts as up until its first stream fails.
func (m *Member) UpContext() context.Context {
	m.availability.mu.Lock()
	defer m.availability.mu.Unlock()
	return m.availability.up
}

// TimeoutContext returns a context that ends once the member has been down for
// Config.AwayTimeout. From then until the member recovers, the context has
// already ended. Its cause names the member.
func (m *Member) TimeoutContext() context.Context {
	m.availability.mu.Lock()
	defer m.availability.mu.Unlock()
	return m.availability.timeout
}

// Up reports whether the member's stream is up or has not been opened yet.
func (m *Member) Up() bool { return m.UpContext().Err() == nil }
