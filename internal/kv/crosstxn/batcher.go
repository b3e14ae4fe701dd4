package crosstxn

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

const (
	// A second batch over the same members starts while the first is in flight
	// only if minConcurrentBatch transactions are waiting. Fewer wait for a
	// batch to finish.
	underWay      = 2
	worthItsWhile = 8
	// maxBatchWait limits that wait, because the batch in flight may be blocked
	// by a lock or an unavailable member.
	waitMost = 20 * time.Millisecond
	// maxLatchWait limits how long a batch waits for latches.
	latchMost = 50 * time.Millisecond
	// After a batch has failed, between minCooldown and maxCooldown
	// transactions skip batching. A single conflict is chance and must cost
	// little; repeated ones mean hot keys.
	minCooldown, maxCooldown = 1, 64
)

// txnBatcher groups simple transactions that span the same members and arrive
// while others are in flight. It (1) locks their keys, one request per member,
// (2) evaluates each, and (3) commits them in one request to the primary. Each
// gets its own revision and response. On a conflict, each retries alone. Every
// set of members has its own batcher, so that no transaction waits for a member
// that it does not need. It is safe for concurrent use.
//
// Large transactions have a batcher of their own. They nearly always share a
// slot with each other, and their batches lock whole members, so one that ran
// alone would gain nothing. They therefore run one batch at a time, and a batch
// waits for latches and locks instead of breaking up.
type ferry struct {
	r        *Runner
	large    bool
	cooldown *syncutil.Cooldown

	mu      sync.Mutex
	away    int // number of running batches
	waiting []*passenger
	late    *time.Timer // set while small transactions are waiting
}

// queuedTxn is a transaction that waits for a batch.
type passenger struct {
	ctx      context.Context
	plan     *translate.Plan
	answered chan answer
	// runAlone tells the caller to run the transaction itself, and to call the
	// received function after the first attempt.
	alone  chan func()
	run    *translate.Run
	passed int // batches missed because its slots were latched
}

// maxSkips is how many batches a transaction may miss before it runs alone.
const passMost = 4

// batchKey says which transactions may share a batch.
type batchKey struct {
	members string // the member indexes, formatted
	large   bool   // see translate.Plan.Large
}

// batcherFor returns the batcher for a key.
func (r *Runner) ferryOver(key batchKey) *ferry {
	b, ok := r.ferries.Load(key)
	if !ok {
		b, _ = r.ferries.LoadOrStore(key, &ferry{r: r, large: key.large, cooldown: syncutil.NewCooldown(minCooldown, maxCooldown)})
	}
	return b.(*ferry)
}

// newBatch returns an empty batch of small or of large transactions.
func (r *Runner) newCrowd(large bool) *translate.Crowd {
	if large {
		return translate.NewLargeCrowd(r.cfg.Ring, r.cfg.MaxTxnOps)
	}
	return translate.NewCrowd(r.cfg.Ring, r.cfg.MaxTxnOps)
}

// busy reports whether any of the transaction's slots is latched. It would then
// delay the rest of its batch.
func (t *passenger) busy(r *Runner) bool {
	return slices.ContainsFunc(t.plan.Keys, func(k []byte) bool { return r.latches.Busy(r.cfg.Ring.MemberOf(k), r.cfg.Ring.Slot(k)) })
}

// submit runs a transaction in a batch and returns its result. If notify is not
// nil, the caller must instead run the transaction itself, and call notify
// after the first attempt.
func (b *ferry) board(ctx context.Context, plan *translate.Plan) (a answer, notify func()) {
	t := &passenger{ctx: ctx, plan: plan, answered: make(chan answer, 1), alone: make(chan func(), 1)}
	b.mu.Lock()
	switch {
	case b.cooldown.Skip():
		b.mu.Unlock()
		return a, func() {}
	case b.away == 0 && len(b.waiting) == 0:
		b.away++
		b.mu.Unlock()
		return a, sync.OnceFunc(b.back)
	}
	b.waiting = append(b.waiting, t)
	if b.late == nil && !b.large {
		b.late = time.AfterFunc(waitMost, b.depart)
	}
	enough := !b.large && b.away < underWay && len(b.waiting) >= worthItsWhile
	b.mu.Unlock()
	if enough {
		b.depart() //nolint:contextcheck // each transaction has its own context
	}
	select {
	case a = <-t.answered:
		return a, nil
	case notify = <-t.alone:
		return a, notify
	case <-ctx.Done():
	}
	b.mu.Lock() // flush selects and notifies transactions under this mutex.
	select {
	case notify = <-t.alone:
	default:
	}
	b.mu.Unlock()
	if notify != nil {
		notify()
	}
	return answer{err: ctx.Err()}, nil
}

// batchDone records the end of a batch and starts the next one.
func (b *ferry) back() {
	b.mu.Lock()
	b.away--
	b.mu.Unlock()
	b.depart()
}

// flush starts a batch with as many waiting transactions as fit.
func (b *ferry) depart() {
	batch := b.r.newCrowd(b.large)
	b.mu.Lock()
	defer b.mu.Unlock()
	var txns []*passenger
	b.waiting = slices.DeleteFunc(b.waiting, func(t *passenger) bool {
		switch {
		case t.ctx.Err() != nil:
			return true
		case !b.large && t.busy(b.r):
			if t.passed++; t.passed < passMost && b.away > 0 {
				return false
			}
			t.alone <- func() {}
			return true
		case batch.Add(t.plan):
			txns = append(txns, t)
			return true
		}
		return false
	})
	if b.late != nil {
		b.late.Stop()
		b.late = nil
	}
	if len(b.waiting) > 0 && !b.large {
		b.late = time.AfterFunc(waitMost, b.depart)
	}
	if len(txns) == 0 {
		return
	}
	b.away++
	notify := sync.OnceFunc(b.back)
	if len(txns) == 1 || !b.r.cfg.Life.Spawn(func() { b.cross(batch, txns, notify) }) {
		for _, t := range txns {
			t.alone <- notify
		}
	}
}

// runBatch commits a batch. Transactions that it does not commit run alone.
func (b *ferry) cross(batch *translate.Crowd, txns []*passenger, notify func()) {
	defer notify()
	x := b.r.newCrossing(batch.Plan(), true)
	for _, t := range txns {
		x.callers.Add(t.ctx)
	}
	rest, err := x.together(b.r.cfg.Life.Context(), txns, b.large)
	unknown := errors.Is(err, commit.ErrUnknown)
	if err == nil {
		b.cooldown.Succeed()
	} else if !unknown {
		b.cooldown.Fail()
	}
	for _, t := range rest {
		if unknown && t.run != nil { // The transaction may have committed.
			t.answered <- answer{err: err}
			continue
		}
		t.alone <- func() {}
	}
}

// commitBatch locks the keys of all transactions, and commits those that write
// in one decision. It returns the others. If it cannot decide, it returns all
// transactions and the error.
func (x *crossing) together(ctx context.Context, txns []*passenger, large bool) (rest []*passenger, err error) {
	latchWait := latchMost
	if large {
		latchWait = feed.MaxPatience
	}
	waitCtx, cancel := context.WithTimeout(ctx, latchWait)
	x.held, err = x.runner.latches.Acquire(waitCtx, x.claims)
	cancel()
	if err != nil {
		return txns, err
	}
	defer x.unlatch()
	if err := x.lockBatch(ctx, large); err != nil {
		return txns, err
	}
	decided := false
	defer func() { //nolint:contextcheck // locks are released even if ctx has ended
		if !decided {
			x.abandon()
		}
	}()
	locked := x.plan.NewCross(x.runner.cfg.Ring, x.shares, x.locked)
	var writers []*passenger
	var runs []*translate.Run
	for _, t := range txns {
		run, err := t.plan.Evaluate(locked)
		if err != nil || t.ctx.Err() != nil || !run.Writes(locked) {
			rest = append(rest, t)
			continue
		}
		t.run = run
		writers, runs = append(writers, t), append(runs, run)
	}
	if len(runs) == 0 {
		return rest, nil
	}
	d, err := x.decide(locked, runs...) //nolint:contextcheck // the outcome is needed even if ctx has ended
	if err != nil {
		return txns, err
	}
	decided = true
	x.finish(d) //nolint:contextcheck // the cleanup outlives the caller
	for i, t := range writers {
		respond := func() {
			resp, err := x.runner.answer(t.ctx, t.plan, t.run, d.Stamp+int64(i), d.Results[i])
			t.answered <- answer{resp, err}
		}
		if !t.run.Reads && !t.run.TellsPrevious() || !x.runner.cfg.Life.Spawn(respond) {
			respond()
		}
	}
	return rest, nil
}

// lockBatch locks the batch's participants. On a conflict it fails, or, if wait
// is set, waits and retries. On error it holds no locks.
func (x *crossing) lockBatch(ctx context.Context, wait bool) error {
	lock := x.lockShares
	if wait {
		lock = x.lock
	}
	for {
		f, err := x.runner.cfg.Feeds.Wait(ctx)
		if err != nil {
			return err
		}
		x.begin(f)
		if err = lock(ctx, f); err == nil {
			return nil
		}
		x.abandon() //nolint:contextcheck // locks are released even if ctx has ended
		if !wait || !errors.Is(err, errAgain) || errors.Is(err, errAway) {
			return err
		}
	}
}

// allAvailable reports whether none of the members is known to be unavailable.
func (r *Runner) there(members []int) bool {
	return !slices.ContainsFunc(members, func(m int) bool { return r.cfg.Members[m].Away() })
}
