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

// refusal shows that the member was full at some time between sent and received.
type refusal struct {
	sent, received time.Time
	err            error
}

// noteRefusal records the error of a write that was sent at some time.
func (m *Member) noteRefusal(sent time.Time, err error) {
	if wire.IsFull(err) {
		m.refused.Store(&refusal{sent, time.Now(), wire.WithMember(m.Name, err)})
	}
}

// RefusedSince returns the member's error if it has refused a write that was sent after
// some time, and StillFull has not found space since. It sends no request.
//
// The member was then full during each call that had begun by that time, so those calls may
// fail with the same error. 500 writes that wait for their turns thus fail together, instead
// of asking the member one by one. Equal times prove no order, so such a call asks the member.
func (m *Member) RefusedSince(began time.Time) error {
	if last := m.refused.Load(); last != nil && last.sent.After(began) {
		return last.err
	}
	return nil
}

// RefusesWrites reports whether the member has just refused a write because of an
// alarm or its quota. Unlike Full, it sends no request.
func (m *Member) RefusesWrites() bool {
	last := m.refused.Load()
	return last != nil && time.Since(last.received) < refusalLasts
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
