package member

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/runbook"
)

// refusalLasts is how long a member counts as full after it has refused a write.
// Whatever waits for its space tries again much sooner.
const refusalLasts = 2 * time.Second

// noteRefusal records that a write has failed with err.
func (m *Member) noteRefusal(err error) {
	if wire.IsFull(err) {
		now := time.Now()
		m.refused.Store(&now)
	}
}

// RefusesWrites reports whether the member has just refused a write because of an
// alarm or its quota. Unlike Full, it sends no request.
func (m *Member) RefusesWrites() bool {
	at := m.refused.Load()
	return at != nil && time.Since(*at) < refusalLasts
}

// HasRefused reports whether the member has refused a write because of an alarm or its
// quota, and StillFull has not found space since.
func (m *Member) HasRefused() bool { return m.refused.Load() != nil }

// Full reports whether the member rejects puts because of an alarm or its
// quota. It writes nothing and needs no permission beyond that for the keys.
func (m *Member) Full(ctx context.Context) bool { return wire.IsFull(m.TryPut(ctx)) }

// StillFull returns the member's refusal if it has refused a write, and still rejects
// puts. Only after a refusal does it send a request.
func (m *Member) StillFull(ctx context.Context) error {
	refused := m.refused.Load()
	if refused == nil {
		return nil
	}
	trying, cancel := context.WithTimeout(ctx, m.Timeout)
	defer cancel()
	err := wire.WhileTransient.Do(trying, m.TryPut)
	switch {
	case err == nil:
		m.recoveries.Add(1) // first, so that it has changed for whoever sees no refusal
		m.refused.CompareAndSwap(refused, nil)
	case wire.IsFull(err):
		return err
	}
	return ctx.Err() // If the member is unavailable, the write waits for it like any other.
}

// TryPut sends a put on a branch that is never taken, which a full member refuses.
func (m *Member) TryPut(ctx context.Context) error {
	_, err := m.Txn(ctx, request.TrialPut(format.KeyFence))
	return err
}

// HeldUp returns the error for a wait that has ended with err while the member was
// full, and rev was not closed there. It does not match etcd's ErrNoSpace, which
// would tell a writer that nothing was written.
func (m *Member) HeldUp(rev int64, err error) error {
	err = fmt.Errorf("it has an alarm or is out of space, and revision %d cannot be closed until it accepts writes; %s%s: %w",
		rev, runbook.Reclaim, runbook.MemberFull.See(), err)
	return wire.WithMember(m.Name, wire.FinalError{Err: err, Code: codes.Unavailable})
}
