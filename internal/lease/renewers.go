package lease

import "github.com/metaetcd/metaetcd/internal/syncutil"

// renewers spreads the timers over several streams to the coordinator.
//
// etcd serves the keep-alives of a stream one after another, and a follower asks
// the leader for each. One stream would therefore limit all clients of a process
// to one renewal per round trip between the coordinator's servers.
type renewers [32]*renewer

func newRenewers(stopper *syncutil.Stopper, cfg Config) *renewers {
	all, outage := &renewers{}, &syncutil.Outage{}
	for i := range all {
		all[i] = newRenewer(stopper, cfg, outage)
	}
	return all
}

// of returns the renewer of a grant's timer. Grants are random, so each has a like share.
func (all *renewers) of(grant int64) *renewer { return all[uint64(grant)%uint64(len(all))] }

func (all *renewers) prune() {
	for _, rn := range all {
		rn.prune()
	}
}
