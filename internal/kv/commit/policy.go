package commit

import (
	"time"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	maxBatchesInFlight = 2
	// maxBatchOps limits a batch regardless of the member's limit. Its stamps
	// come from one allocation.
	maxBatchOps = 1024
	// minNested and maxNested bound how many nested batches follow after a
	// guard has rejected a flat batch.
	minNested, maxNested = 8, 64
	// maxLinger bounds lingering, however slow the member is.
	maxLinger = 2 * time.Millisecond
)

// policy is the state behind a write queue's batching decisions: when to take
// stamps, when to send, how many operations, and in which form. A poor decision
// costs time, never correctness; see order and singleWriterState for the state
// that correctness depends on. The queue's mutex guards all fields but the
// cooldown.
type policy struct {
	// nested is active while the queue sends nested batches, because the member
	// recently rejected a flat one.
	nested *syncutil.Cooldown
	// justStamped is true from the moment operations get their stamps until
	// sendLoop has seen them. Until then they count as a batch in flight.
	justStamped bool

	meanOps     float64 // operations per batch, a moving average
	lingerUntil time.Time
	lingerTimer *time.Timer // wakes stampLoop at lingerUntil
}

func newPolicy(wake func()) policy {
	p := policy{nested: syncutil.NewCooldown(minNested, maxNested), lingerTimer: time.AfterFunc(maxLinger, wake)}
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

// flatBatchDone records the outcome of a flat batch.
func (p *policy) flatBatchDone(committed bool) {
	if committed {
		p.nested.Succeed()
	} else {
		p.nested.Fail()
	}
}

// maxOps returns how many operations fit into a batch under --max-txn-ops. It
// allows two guards for each, or one in a single-writer batch.
func (q *writeQueue) maxOps() int {
	each := 2
	if q.singleWriter.established() && !q.policy.nested.Active() && q.p.cfg.Canary == nil && q.batches == q.writeBatches {
		// A batch keeps its guards if another one is in flight.
		each = 1
	}
	return min(max((q.p.cfg.MaxTxnOps-10)/each, 1), maxBatchOps)
}

// delayStampsLocked reports whether the queued operations should wait for their
// stamps. While a batch is in flight they do, unless they fill another one: a
// stamp that waits holds up every reader of the meta cluster.
func (q *writeQueue) delayStampsLocked() bool {
	full := len(q.pending)+len(q.stamped) >= q.maxOps()
	return !full && (q.writeBatches > 0 || q.policy.justStamped) || q.lingerLocked()
}

// delayBatchLocked reports whether the next batch should wait for one in flight.
// Every member transaction has a fixed cost, so only a full batch is sent as a
// second one, and only if it gives up no chance to be a single-writer batch.
func (q *writeQueue) delayBatchLocked() bool {
	switch {
	case q.batches >= maxBatchesInFlight, q.batches > 0 && len(q.stamped) == 0:
		return true
	case q.writeBatches == 0:
		return false
	}
	return len(q.stamped) < q.maxOps() || !q.policy.nested.Active() && q.singleWriter.enabled()
}

// lingerLocked reports whether an idle write queue should wait for more writes.
// After a batch of several writes, a smaller than average batch waits while the
// process has a batch in flight to any member, whose callers may write here
// next. It waits for at most one round trip, capped at maxLinger. Without this,
// 16 writers on three members put 12% less (make bench, "put, 16 writers").
func (q *writeQueue) lingerLocked() bool {
	left := time.Until(q.policy.lingerUntil)
	small := len(q.pending) < min(int(q.policy.meanOps), q.maxOps()) && !q.pending[0].exclusive()
	if left <= 0 || !small || len(q.stamped)+len(q.abandoned) > 0 {
		return false
	}
	// Set this before reading inFlight, so that Pipeline.batchDone cannot miss
	// it.
	q.lingering.Store(true)
	if q.p.inFlight.Load() == 0 {
		return false
	}
	q.policy.lingerTimer.Reset(left)
	return true
}

// batchDone counts a batch as no longer in flight. After the last one, no write
// queue has a reason to linger.
func (p *Pipeline) batchDone() {
	if p.inFlight.Add(-1) > 0 {
		return
	}
	for _, q := range p.queues {
		if q.lingering.Swap(false) {
			syncutil.Wake(q.wakeStamp)
		}
	}
}
