package fakemeta

import (
	"fmt"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// clockFaults collects the member revisions that fail format.ClockAudit.
type clockFaults struct {
	mu   sync.Mutex
	errs []error
}

// follow audits every revision of a member from now on.
func (f *clockFaults) follow(name string, member *etcdfake.Server) {
	var audit format.ClockAudit
	var last int64
	member.Watch(func(rev int64, events []*mvccpb.Event) {
		if rev != last+1 { // the member was wiped or restored
			audit = format.ClockAudit{}
		}
		last = rev
		if err := audit.NextEvents(rev, events); err != nil {
			f.mu.Lock()
			defer f.mu.Unlock()
			f.errs = append(f.errs, fmt.Errorf("member %s: %w", name, err))
		}
	})
}

// TakeClockFaults returns and clears the violations of the `clock` record's
// invariant. Any violation left when the test ends fails it.
func (c *Cluster) TakeClockFaults() []error {
	c.faults.mu.Lock()
	defer c.faults.mu.Unlock()
	errs := c.faults.errs
	c.faults.errs = nil
	return errs
}
