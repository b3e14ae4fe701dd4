package commit

import "time"

// The mark of a write that a fence has rejected makes every process extend the
// member's grace period to twice the write's lateness, so that the next attempt gets
// through. Meanwhile, readers of that member wait as long for stamps that are bound
// for other members. Only the writer can tell that a write was late just once, and
// that its next attempt needs no such help. It then marks the stamp as abandoned.

const (
	// An outlier takes outlierFactor times as long as the batch before it, and at
	// least minOutlier. A shorter one extends the grace period too little to matter.
	outlierFactor = 4
	minOutlier    = 20 * time.Millisecond
	// outlierGap and outlierFactor times its own duration lie between an outlier
	// and the last rejection. So the retry of a write is never an outlier.
	outlierGap = time.Second
)

// outliers recognizes the batches of one queue that were exceptionally late.
type outliers struct {
	answered bool          // the member has responded to a batch
	last     time.Duration // how long that took
	fenced   time.Time     // when a fence last rejected one
}

// observe records the time from the allocation of a batch's stamps to its response.
// It reports whether a fence has rejected the batch, and the batch is an outlier.
func (o *outliers) observe(took time.Duration, fenced bool) (outlier bool) {
	if fenced {
		unusual := o.answered && took > max(outlierFactor*o.last, minOutlier)
		outlier = unusual && time.Since(o.fenced) > outlierGap+outlierFactor*took
		o.fenced = time.Now()
	}
	o.answered = true
	o.last = took
	return outlier
}

// noteLateness records a response to a batch with operations, and reports whether it
// rejects an outlier.
func (q *writeQueue) noteLateness(r reply) (outlier bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.policy.outliers.observe(time.Since(r.ops[0].stampAsked), r.outs[0].Fenced)
}
