package crosstxn

import (
	"context"
	"errors"
	"math"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/commit"
	"github.com/metaetcd/metaetcd/internal/feed"
	"github.com/metaetcd/metaetcd/internal/latch"
	"github.com/metaetcd/metaetcd/internal/member"
	"github.com/metaetcd/metaetcd/internal/record"
	"github.com/metaetcd/metaetcd/internal/tracing"
	"github.com/metaetcd/metaetcd/internal/translate"
)

// passage is a simple transaction without locks, while this process occupies the members. Nobody else can change what it is evaluated on, and this
// process sends nothing else on its slots. So its decision travels with the writes to the primary, and when that has landed, its parts with those to
// the others.
type passage struct {
	r      *Runner
	o      *occupation
	plan   *translate.Plan
	shares []translate.Share
	id     record.TxnID
	ctx    context.Context // the caller's
	wary   bool            // what the process knew was wrong: the members are asked
	held   *latch.Held     // set before a decision is sent
	freed  []sync.Once     // by share; see release

	mu      sync.Mutex         // guards the rest
	quit    context.CancelFunc // ends the waiting of a decision that was not sent
	free    *translate.Free    // as it was built last
	sent    bool               // the decision may be on its way, or have landed
	decided bool
	stopped bool  // no decision is sent any more
	doubted bool  // the members were given back before the outcome was known
	left    []int // members that are to take their parts
	ended   bool  // this process does nothing more for the transaction
}

var (
	// errLeft says that the occupation is being left: the transaction takes locks, or waits for the next one.
	errLeft = errors.New("the members are not occupied any more")
	// errLocks says that the transaction needs locks.
	errLocks = errors.New("the transaction needs locks")
	// errIdle says that the transaction changes nothing.
	errIdle = errors.New("nothing to write")
)

// mostTries is how often a decision may be refused. More often, and somebody has ended the occupation.
const mostTries = 4

// passed is a transaction that was decided.
type passed struct {
	cross   *translate.Cross
	run     *translate.Run
	stamp   int64
	results []translate.Result
	err     error // it was not
}

// pass runs a transaction in an occupation. wary: what this process knows of its keys may be wrong. It fails as Run does, or with errLeft, errLocks or
// errIdle.
func (r *Runner) pass(ctx context.Context, o *occupation, plan *translate.Plan, wary bool) (*pb.TxnResponse, error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	x := &passage{r: r, o: o, plan: plan, wary: wary, shares: plan.Shares(r.cfg.Ring, r.cfg.MaxTxnOps), id: record.NewTxnID(), ctx: ctx}
	awaited, gone := context.WithCancel(tracing.Follow(o.ctx, ctx))
	defer gone()
	told := make(chan passed, 1)
	if !r.crew.Go(func() { x.cross(awaited, told) }) {
		return nil, r.cfg.Life.Cause()
	}
	select {
	case p := <-told:
		if p.err != nil {
			return nil, p.err
		}
		return r.answer(ctx, plan, p.run, p.stamp, p.results)
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// cross has the transaction's slots for itself until its parts have landed. It tells the outcome as soon as that is known. ctx bounds
// what comes before the decision.
//
//nolint:contextcheck // what comes after it is the process's
func (x *passage) cross(ctx context.Context, told chan<- passed) {
	if !x.o.begin(x) {
		told <- passed{err: errLeft}
		return
	}
	defer x.o.finish(x)
	x.r.open.Store(x.id, struct{}{})
	defer x.over()
	held, err := x.r.latches.Acquire(ctx, claimsOf(x.shares))
	if err != nil {
		told <- passed{err: x.why(err)}
		return
	}
	defer held.Release()
	slots := make([]int, 0, len(x.plan.Keys))
	for _, s := range x.shares {
		slots = append(slots, s.Slots...)
	}
	if err := x.r.cfg.Commit.ShutSlots(ctx, slots...); err != nil {
		told <- passed{err: x.why(err)}
		return
	}
	if x.o.ctx.Err() != nil { // it may have ended because nobody knows what became of something on these slots
		x.r.cfg.Commit.OpenSlots(slots...)
		told <- passed{err: errLeft}
		return
	}
	x.held, x.freed = held, make([]sync.Once, len(x.shares))
	defer func() {
		for i := range x.shares {
			x.release(i)
		}
	}()
	p := x.decide(ctx)
	told <- p
	switch {
	case p.err == nil:
		x.r.cfg.OnDecided()
		x.r.cfg.OnPassed()
		x.release(0) // its part has landed
		x.bring(p)
	case errors.Is(p.err, commit.ErrUnknown): // its slots stay as they are until their members were given back
		_ = x.o.end(x.r.cfg.Life.Context(), x.o.all()...)
	}
}

// release lets others have the slots of a share.
func (x *passage) release(share int) {
	x.freed[share].Do(func() {
		x.r.cfg.Commit.OpenSlots(x.shares[share].Slots...)
		x.held.ReleaseClaim(share)
	})
}

// over ends the work on the transaction. What it has locked although it was not decided, the resolvers free.
func (x *passage) over() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.r.open.Delete(x.id)
	if x.doubted && !x.decided && !x.sent { // else the decision may be there
		x.r.cleaner.addUndecided(x.shares[0].Member, x.id)
	}
}

// why is the error of a transaction that could not go on: its caller's, or errLeft.
func (x *passage) why(err error) error {
	if x.ctx.Err() != nil {
		return x.ctx.Err()
	}
	if x.o.ctx.Err() != nil {
		return errLeft
	}
	return err
}

// decide evaluates the transaction and lands its decision.
func (x *passage) decide(ctx context.Context) passed {
	for range mostTries {
		cross, err := x.look(ctx)
		if err != nil {
			return passed{err: x.why(err)}
		}
		run, writes, err := cross.Run()
		if err != nil || !writes {
			return passed{err: errIdle}
		}
		res, err := x.send(cross, run) //nolint:contextcheck // the outcome has to be known whoever has gone
		switch {
		case err == nil && res.Outcome.Landed:
			return passed{cross: cross, run: run, stamp: res.Stamp, results: x.free.Results}
		case errors.Is(err, commit.ErrUnknown):
			return passed{err: err}
		case x.r.cfg.Life.Over():
			return passed{err: x.r.cfg.Life.Cause()}
		case err != nil && x.o.ctx.Err() == nil: // it may be too large, which is for those to say who know how large it has to be
			return passed{err: errLocks}
		case err != nil:
			return passed{err: x.why(err)}
		}
		x.wary = !res.Outcome.Fenced
	}
	x.o.leave()
	return passed{err: errLeft}
}

// send sends the decision with the writes to the primary.
func (x *passage) send(cross *translate.Cross, run *translate.Run) (commit.Result, error) {
	// Once it was sent, the outcome has to be known whoever has gone.
	ctx, quit := context.WithCancel(tracing.Follow(context.WithoutCancel(x.r.cfg.Life.Context()), x.ctx))
	defer quit()
	x.mu.Lock()
	x.quit = quit
	stopped := x.stopped
	x.mu.Unlock()
	if stopped {
		return commit.Result{}, errLeft
	}
	primary := &x.shares[0]
	res, err := x.r.cfg.Commit.Do(ctx, primary.Member, &commit.Op{
		Keys: primary.Keys, Size: 2 * x.plan.Size(), Alone: true,
		Build: func(stamp int64, index int, sole *translate.Sole) (*translate.Guarded, error) {
			return x.build(cross, run, stamp, index, sole)
		},
		Learn: func(stamp int64, o translate.Outcome) {
			if o.Landed {
				x.learn(cross, run, primary, member.Landing{Stamp: stamp, Rev: o.MemberRev, Answered: o.Results != nil})
				return
			}
			for i, k := range o.Keys {
				x.r.cfg.Cache.Learn(k, member.Cached(o.States[i], o.MemberRev))
			}
		},
	})
	x.mu.Lock()
	defer x.mu.Unlock()
	x.decided = err == nil && res.Outcome.Landed
	x.sent = x.sent && errors.Is(err, commit.ErrUnknown)
	for i := 1; x.decided && i < len(x.shares); i++ {
		x.left = append(x.left, x.shares[i].Member)
	}
	return res, err
}

func (x *passage) build(cross *translate.Cross, run *translate.Run, stamp int64, index int, sole *translate.Sole) (*translate.Guarded, error) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.stopped {
		return nil, errLeft
	}
	f, err := cross.DecideFree(run, x.id, stamp, x.r.cfg.Clock.Epoch(), x.r.cfg.Feeds.Closed(), index, sole)
	if err != nil {
		return nil, err
	}
	for _, part := range f.Parts {
		part.Guarded.After = x.r.cfg.Commit.Reached(part.Member)
	}
	x.free, x.sent = f, true
	return f.Decision, nil
}

// learn keeps what a landing tells of the keys of a share.
func (x *passage) learn(cross *translate.Cross, run *translate.Run, s *translate.Share, at member.Landing) {
	for _, step := range run.Steps {
		if key := step.Changes(); key != nil && x.r.cfg.Ring.MemberOf(key) == s.Member {
			x.r.cfg.Members[s.Member].Teach(x.r.cfg.Cache, step, cross.State(key), at)
		}
	}
}

// bring brings the other parts to their members, with what else goes there. What does not land like that goes by itself, until the process is over;
// then others do it.
func (x *passage) bring(p passed) {
	type arrival struct {
		part int
		rev  int64
	}
	arrived := make(chan arrival, len(x.free.Parts))
	x.mu.Lock()
	alone := x.stopped // its slots may be locked there
	x.mu.Unlock()
	riders := make([]*commit.Rider, len(x.free.Parts))
	for i, part := range x.free.Parts {
		riders[i] = &commit.Rider{
			Part: part.Guarded, Size: x.plan.Size(), Awaited: x.held.Awaited(x.shareOn(part.Member)),
			Over: func(rev int64) { arrived <- arrival{i, rev} },
		}
		if alone {
			riders[i].Over(0)
			continue
		}
		x.r.cfg.Commit.Ride(part.Member, riders[i])
	}
	tired := time.AfterFunc(rideMost, func() {
		for i, part := range x.free.Parts {
			x.r.cfg.Commit.Alight(part.Member, riders[i])
		}
	})
	defer tired.Stop()
	var late sync.WaitGroup
	for range x.free.Parts {
		a := <-arrived
		part := &x.free.Parts[a.part]
		if a.rev > 0 {
			x.brought(p, part, a.rev)
			continue
		}
		late.Go(func() {
			ctx := tracing.Follow(x.r.cfg.Life.Context(), x.ctx)
			if rev, err := x.r.applyPart(ctx, part.Member, part.Txn, x.id, p.stamp); err == nil {
				x.brought(p, part, rev)
			}
		})
	}
	late.Wait()
	if in := x.free.Decision.In; in != nil && !x.brings() && in.Done() {
		x.r.cleaner.add(x.shares[0].Member, in.ID)
	}
}

// rideMost is how long a part waits for a flight. What else is to go there may wait for the clock.
const rideMost = 300 * time.Millisecond

// brought notes that a part has landed, at a revision of its member; 0: somebody else has seen to that.
func (x *passage) brought(p passed, part *translate.FreePart, rev int64) {
	i := x.shareOn(part.Member)
	if rev > 0 {
		x.learn(p.cross, p.run, &x.shares[i], member.Landing{Stamp: p.stamp, Rev: rev, Answered: true})
	} else {
		for _, k := range x.shares[i].Keys {
			x.r.cfg.Cache.Forget(k, math.MaxInt64)
		}
	}
	x.mu.Lock()
	x.left = slices.DeleteFunc(x.left, func(m int) bool { return m == part.Member })
	x.mu.Unlock()
	x.release(i)
	x.o.note()
}

// shareOn returns the index of the share on a member; -1: there is none.
func (x *passage) shareOn(member int) int { return slices.Index(x.plan.Members, member) }

// freeOn lets others have the transaction's slots on a member that was given back: what it still needs there is locked.
func (x *passage) freeOn(member int) {
	if i := x.shareOn(member); i >= 0 {
		x.release(i)
	}
}

// brings reports whether some part of the decided transaction is still to land.
func (x *passage) brings() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return len(x.left) > 0
}

// bringsTo reports whether a part is still to land on a member.
func (x *passage) bringsTo(member int) bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return slices.Contains(x.left, member)
}

// end ends the work on the transaction. It reports whether nothing of it is left: no part, and no doubt.
func (x *passage) end() (over bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.ended = true
	return len(x.left) == 0 && (x.decided || !x.sent)
}

// underWay reports whether this process is at work on the transaction.
func (x *passage) underWay() bool {
	x.mu.Lock()
	defer x.mu.Unlock()
	return !x.ended
}

// stop keeps the transaction from being decided from now on. It reports whether it may be decided already, without this process knowing that.
func (x *passage) stop() (doubtful bool) {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.stopped = true
	if !x.sent && x.quit != nil {
		x.quit()
	}
	x.doubted = x.sent && !x.decided
	return x.doubted
}

// lockOn locks the transaction's slots on a member, unless it is known by now that it is not decided.
func (x *passage) lockOn(on int) (locks []*pb.RequestOp) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if !x.sent && !x.decided {
		return nil
	}
	h := record.Holder{ID: x.id, Primary: x.r.cfg.Ring.Number(x.shares[0].Member), Patience: feed.MinPatience}
	for i := range x.free.Parts {
		if p := &x.free.Parts[i]; p.Member == on {
			locks = append(locks, p.LockDoubt(h))
		}
	}
	return locks
}
