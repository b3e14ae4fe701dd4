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
	// A second crossing over the same members leaves beside the first one when so many transactions wait. Others wait for the end of one.
	underWay      = 2
	worthItsWhile = 8
	// waitMost bounds that: a crossing may have met a member that is away, or somebody's locks.
	waitMost = 20 * time.Millisecond
	// latchMost bounds how long those that cross together wait for latches.
	latchMost = 50 * time.Millisecond
	// After a batch has failed, between minCooldown and maxCooldown
	// transactions skip batching. A single conflict is chance and must cost
	// little; repeated ones mean hot keys.
	minCooldown, maxCooldown = 1, 64
)

// ferry takes simple transactions over the same members across together, those that arrive while others are on their way: one request locks what all
// of them need of a member, and one decides them. Those over other members have one of their own: they must not wait for a member that they do not
// need. Each has its own revision, and its own answer. What keeps one of them from being decided at once concerns the
// others as well; so each goes on by itself then. Safe for concurrent use.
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
	away    int // crossings on their way
	waiting []*passenger
	late    *time.Timer // not nil while somebody waits
}

// passenger is a transaction that waits.
type passenger struct {
	ctx      context.Context
	plan     *translate.Plan
	answered chan answer
	alone    chan func() // it has to cross by itself, and to call this when it has tried
	run      *translate.Run
	passed   int // departures that it has missed because others were at its keys
}

// passMost is how many that may be: then it goes by itself.
const passMost = 4

// batchKey says which transactions may share a batch.
type batchKey struct {
	members string // their indexes, printed
	large   bool   // see translate.Plan.Large
}

// ferryOver returns the batcher for a key.
func (r *Runner) ferryOver(key batchKey) *ferry {
	f, ok := r.ferries.Load(key)
	if !ok {
		f, _ = r.ferries.LoadOrStore(key, &ferry{r: r, large: key.large, cooldown: syncutil.NewCooldown(minCooldown, maxCooldown)})
	}
	return f.(*ferry)
}

// newCrowd returns an empty batch of small or of large transactions.
func (r *Runner) newCrowd(large bool) *translate.Crowd {
	if large {
		return translate.NewLargeCrowd(r.cfg.Ring, r.cfg.MaxTxnOps)
	}
	return translate.NewCrowd(r.cfg.Ring, r.cfg.MaxTxnOps)
}

// busy reports whether somebody is at the passenger's keys: who crosses with it would have to wait, too.
func (p *passenger) busy(r *Runner) bool {
	return slices.ContainsFunc(p.plan.Keys, func(k []byte) bool { return r.latches.Busy(r.cfg.Ring.MemberOf(k), r.cfg.Ring.Slot(k)) })
}

// board returns the answer to a transaction that has crossed with others. With left, which is to be called when it was tried, it has to cross by
// itself.
func (f *ferry) board(ctx context.Context, plan *translate.Plan) (a answer, left func()) {
	p := &passenger{ctx: ctx, plan: plan, answered: make(chan answer, 1), alone: make(chan func(), 1)}
	f.mu.Lock()
	switch {
	case f.cooldown.Skip():
		f.mu.Unlock()
		return a, func() {}
	case f.away == 0 && len(f.waiting) == 0:
		f.away++
		f.mu.Unlock()
		return a, sync.OnceFunc(f.back)
	}
	f.waiting = append(f.waiting, p)
	if f.late == nil && !f.large {
		f.late = time.AfterFunc(waitMost, f.depart)
	}
	enough := !f.large && f.away < underWay && len(f.waiting) >= worthItsWhile
	f.mu.Unlock()
	if enough {
		f.depart() //nolint:contextcheck // those who cross have contexts of their own
	}
	select {
	case a = <-p.answered:
		return a, nil
	case left = <-p.alone:
		return a, left
	case <-ctx.Done():
	}
	f.mu.Lock() // depart chooses and tells under it
	select {
	case left = <-p.alone:
	default:
	}
	f.mu.Unlock()
	if left != nil {
		left()
	}
	return answer{err: ctx.Err()}, nil
}

// back ends a crossing, and sends the next ones on their way.
func (f *ferry) back() {
	f.mu.Lock()
	f.away--
	f.mu.Unlock()
	f.depart()
}

// depart sends those on their way who wait, as many as can cross together.
func (f *ferry) depart() {
	crowd := f.r.newCrowd(f.large)
	f.mu.Lock()
	defer f.mu.Unlock()
	var off []*passenger
	f.waiting = slices.DeleteFunc(f.waiting, func(p *passenger) bool {
		switch {
		case p.ctx.Err() != nil:
			return true
		case !f.large && p.busy(f.r):
			if p.passed++; p.passed < passMost && f.away > 0 {
				return false
			}
			p.alone <- func() {}
			return true
		case crowd.Add(p.plan):
			off = append(off, p)
			return true
		}
		return false
	})
	if f.late != nil {
		f.late.Stop()
		f.late = nil
	}
	if len(f.waiting) > 0 && !f.large {
		f.late = time.AfterFunc(waitMost, f.depart)
	}
	if len(off) == 0 {
		return
	}
	f.away++
	left := sync.OnceFunc(f.back)
	if len(off) == 1 || !f.r.cfg.Life.Spawn(func() { f.cross(crowd, off, left) }) {
		for _, p := range off {
			p.alone <- left
		}
	}
}

// cross takes passengers across, and lets those go on by themselves that it does not.
func (f *ferry) cross(crowd *translate.Crowd, ps []*passenger, left func()) {
	defer left()
	x := f.r.newCrossing(crowd.Plan(), true)
	for _, p := range ps {
		x.callers.Add(p.ctx)
	}
	rest, err := x.together(f.r.cfg.Life.Context(), ps, f.large)
	unknown := errors.Is(err, commit.ErrUnknown)
	if err == nil {
		f.cooldown.Succeed()
	} else if !unknown {
		f.cooldown.Fail()
	}
	for _, p := range rest {
		if unknown && p.run != nil { // it may have happened
			p.answered <- answer{err: err}
			continue
		}
		p.alone <- func() {}
	}
}

// together locks what the passengers need, and decides at once those that write. It returns the others; all of them with the error that kept it
// from deciding.
func (x *crossing) together(ctx context.Context, ps []*passenger, large bool) (rest []*passenger, err error) {
	latchWait := latchMost
	if large {
		latchWait = feed.MaxPatience
	}
	soon, cancel := context.WithTimeout(ctx, latchWait)
	x.held, err = x.runner.latches.Acquire(soon, x.claims)
	cancel()
	if err != nil {
		return ps, err
	}
	defer x.unlatch()
	if err := x.lockBatch(ctx, large); err != nil {
		return ps, err
	}
	decided := false
	defer func() { //nolint:contextcheck // locks are given back whatever ends the attempt
		if !decided {
			x.abandon()
		}
	}()
	locked := x.plan.NewCross(x.runner.cfg.Ring, x.shares, x.locked)
	var writers []*passenger
	var runs []*translate.Run
	for _, p := range ps {
		run, err := p.plan.Evaluate(locked)
		if err != nil || p.ctx.Err() != nil || !run.Writes(locked) {
			rest = append(rest, p)
			continue
		}
		p.run = run
		writers, runs = append(writers, p), append(runs, run)
	}
	if len(runs) == 0 {
		return rest, nil
	}
	d, err := x.decide(locked, runs...) //nolint:contextcheck // the outcome has to be known whoever has gone
	if err != nil {
		return ps, err
	}
	decided = true
	x.finish(d) //nolint:contextcheck // what is cleaned up is the process's
	for i, p := range writers {
		tell := func() {
			resp, err := x.runner.answer(p.ctx, p.plan, p.run, d.Stamp+int64(i), d.Results[i])
			p.answered <- answer{resp, err}
		}
		if !p.run.Reads && !p.run.TellsPrevious() || !x.runner.cfg.Life.Spawn(tell) {
			tell()
		}
	}
	return rest, nil
}

// lockBatch locks the batch's shares. If another transaction holds one of them,
// it fails, or with wait it waits and tries again. On error it holds no locks.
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
		x.abandon() //nolint:contextcheck // locks are given back whatever ends the attempt
		if !wait || !errors.Is(err, errAgain) || errors.Is(err, errAway) {
			return err
		}
	}
}

// there reports whether no member was found to be away.
func (r *Runner) there(members []int) bool {
	return !slices.ContainsFunc(members, func(m int) bool { return r.cfg.Members[m].Away() })
}
