package lease

import (
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// checkReserve returns etcd's ErrNoSpace if a member's reserve has no room for the
// record of a new lease. Every member gets one, so leaked leases would fill them all.
func checkReserve(m *member.Member) error {
	if level, _ := m.Reserve.Level(); level >= member.SpaceForSmallUpdates {
		return wire.WithMember(m.Name, wire.ErrInReserve)
	}
	return nil
}

// checkAnyReserve fails if checkReserve does for every member. A grant asks that first,
// or each refused one would leave a timer and a sentinel on the coordinator.
func (l *Lessor) checkAnyReserve() (err error) {
	for _, m := range l.cfg.Members {
		if err = checkReserve(m); err == nil {
			break
		}
	}
	return err
}
