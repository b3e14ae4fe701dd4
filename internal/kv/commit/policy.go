package commit

import (
	"time"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	maxFlights = 2
	// maxBatch bounds a flight whatever the member allows. Its stamps come from one add.
	maxBatch = 1024
	// minIndependent and maxIndependent bound how many batches commit their
	// operations independently after a guard has rejected a whole batch.
	minIndependent, maxIndependent = 8, 64
	// maxLinger bounds lingering, however slow the member is.
	maxLinger = 2 * time.Millisecond
)

// policy is the state behind a write queue's batching decisions: when to take
// stamps, when to send, how many operations, and in which form. A poor decision
// costs time, never correctness; see order and solitude for the state that
// correctness depends on. The lane's lock guards it, except for the cooldown.
type policy struct {
	// independent is active while batches commit their operations one by one,
	// because the member recently rejected an all-or-none batch.
	independent *syncutil.Cooldown
	// unseen is true from the moment operations get their stamps until sendLoop
	// has looked at them. They count as a batch in flight meanwhile.
	unseen bool

	meanOps     float64 // operations per batch, a moving average
	lingerUntil time.Time
	lingerTimer *time.Timer // wakes stampLoop at lingerUntil
}

func newPolicy(wake func()) policy {
	p := policy{independent: syncutil.NewCooldown(minIndependent, maxIndependent), lingerTimer: time.AfterFunc(maxLinger, wake)}
	p.lingerTimer.Stop()
	return p
}

// batchDone records a batch whose outcomes are all known.
func (p *policy) batchDone(ops int, roundTrip time.Duration) {
	p.meanOps += (float64(ops) - p.meanOps) / 8
	if p.lingerUntil = time.Now(); ops > 1 {
		p.lingerUntil = p.lingerUntil.Add(min(roundTrip, maxLinger))
	}
}

// allOrNoneDone records the outcome of an all-or-none batch.
func (p *policy) allOrNoneDone(committed bool) {
	if committed {
		p.independent.Succeed()
	} else {
		p.independent.Fail()
	}
}

// maxOps bounds the operations of a flight: that many fit into max-txn-ops with two guards each, or without where nobody else
// writes.
func (l *lane) maxOps() int {
	each := 2
	if l.solitude.relies() && !l.policy.independent.Active() && l.p.cfg.Canary == nil && l.flights == l.laden { // one that is not alone in the air keeps its guards
		each = 1
	}
	return min(max((l.p.cfg.MaxTxnOps-10)/each, 1), maxBatch)
}

// delayStampsLocked reports whether the queued operations should wait for their
// stamps. While a batch is in flight they do, unless they fill another one: a
// stamp that waits holds up every reader of the meta cluster.
func (l *lane) delayStampsLocked() bool {
	full := len(l.queue)+len(l.stamped) >= l.maxOps()
	return !full && (l.laden > 0 || l.policy.unseen) || l.lingerLocked()
}

// delayBatchLocked reports whether the next batch should wait for one in flight.
// Every member transaction has a fixed cost, so only a full batch is sent as a
// second one, and only if it gives up no chance to be a single-writer batch.
func (l *lane) delayBatchLocked() bool {
	switch {
	case l.flights >= maxFlights, l.flights > 0 && len(l.stamped) == 0:
		return true
	case l.laden == 0:
		return false
	}
	return len(l.stamped) < l.maxOps() || !l.policy.independent.Active() && l.solitude.wants()
}

// lingerLocked reports whether an idle write queue should wait for more writes.
// After a batch of several writes, a smaller than average batch waits while the
// process has a batch in flight to any member, whose callers may write here
// next. It waits for at most one round trip, capped at maxLinger. Without this,
// 16 writers on three members put 12 % less (make bench, "put, 16 writers").
func (l *lane) lingerLocked() bool {
	left := time.Until(l.policy.lingerUntil)
	small := len(l.queue) < min(int(l.policy.meanOps), l.maxOps()) && !l.queue[0].exclusive()
	if left <= 0 || !small || len(l.stamped)+len(l.surrendered) > 0 {
		return false
	}
	l.lingering.Store(true) // before reading flying, so that flightDone cannot miss it
	if l.p.flying.Load() == 0 {
		return false
	}
	l.policy.lingerTimer.Reset(left)
	return true
}

// flightDone counts a batch as no longer in flight. After the last one, no
// write queue has a reason to linger.
func (p *Pipeline) flightDone() {
	if p.flying.Add(-1) > 0 {
		return
	}
	for _, l := range p.lanes {
		if l.lingering.Swap(false) {
			syncutil.Wake(l.wakeStamp)
		}
	}
}
