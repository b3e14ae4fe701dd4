package member

import (
	"fmt"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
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

// HeldUp returns the error for a wait that has ended with err while the member was
// full, and rev was not closed there. It does not match etcd's ErrNoSpace, which
// would tell a writer that nothing was written.
func (m *Member) HeldUp(rev int64, err error) error {
	err = fmt.Errorf("it has an alarm or is out of space, and revision %d cannot be closed until it accepts writes%s: %w",
		rev, runbook.MemberFull.See(), err)
	return wire.WithMember(m.Name, wire.FinalError{Err: err, Code: codes.Unavailable})
}
