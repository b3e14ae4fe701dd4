package crosstxn

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/tracing"
)

// Run runs a transaction, under locks. It returns etcd's answer or error; ctx's error when that ends first; why the process is over; or
// commit.ErrUnknown if it cannot be found out whether the transaction happened. When ctx ends, the transaction goes on behind the
// caller's back, but not further than it must: it may still happen if it was about to be decided.
func (r *Runner) Run(ctx context.Context, plan *translate.Plan) (*pb.TxnResponse, error) {
	batch := batchKey{members: fmt.Sprint(plan.Members), large: plan.Large(r.cfg.Ring, r.cfg.MaxTxnOps)}
	simple := plan.Simple() && r.newCrowd(batch.large).Fits(plan)
	x := r.newCrossing(plan, simple)
	if simple && r.there(plan.Members) {
		var a answer
		if a, x.left = r.ferryOver(batch).board(ctx, plan); x.left == nil {
			return a.resp, a.err
		}
	}
	return r.cross(ctx, x)
}

// cross runs a transaction under locks. When ctx ends, it goes on behind the caller's back.
func (r *Runner) cross(ctx context.Context, x *crossing) (*pb.TxnResponse, error) {
	x.callers.Add(ctx)
	answered := make(chan answer, 1)
	if !r.cfg.Life.Spawn(func() {
		resp, err := x.run(ctx)
		answered <- answer{resp, err}
	}) {
		return nil, r.cfg.Life.Cause()
	}
	select {
	case a := <-answered:
		return a.resp, a.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// answer is what a caller gets.
type answer struct {
	resp *pb.TxnResponse
	err  error
}

func (r *Runner) newCrossing(plan *translate.Plan, simple bool) *crossing {
	x := &crossing{runner: r, plan: plan, shares: plan.Shares(r.cfg.Ring, r.cfg.MaxTxnOps), patience: feed.MinPatience}
	x.values, x.simple = make([]values, len(x.shares)), simple
	for _, s := range x.shares {
		x.claims = append(x.claims, syncutil.LatchClaim{Member: s.Member, Slots: s.Slots})
	}
	return x
}

// crossing is one transaction across members. Its methods run on one goroutine, but for the locking of its shares.
type crossing struct {
	runner   *Runner
	plan     *translate.Plan
	shares   []translate.Share
	claims   []syncutil.LatchClaim
	patience time.Duration
	simple   bool // see translate.Plan.Simple; and it fits into a crowd
	met      bool // somebody else was at what it is about
	callers  tracing.Callers
	values   []values // by share

	left func() // others may cross now; see ferry. nil: nobody waits for that

	// Of the attempt under way.
	holder format.Holder
	epoch  int64
	began  time.Time
	locked []*translate.Locked  // nil: not known to be locked
	noted  atomic.Bool          // others may have noted that it is given up, or will
	held   *syncutil.LatchGuard // nil: the latches have to be taken
	rest   syncutil.Backoff     // after members were away
}

var (
	// errAgain makes a crossing start over.
	errAgain = errors.New("the transaction starts over")
	// errAway makes it start over when a member that was away is back.
	errAway = fmt.Errorf("%w: a member is away", errAgain)
)

func (x *crossing) run(ctx context.Context) (*pb.TxnResponse, error) {
	ctx, cancel := x.runner.cfg.Life.WithContext(ctx)
	defer cancel()
	defer x.tried()
	if x.foreseen() {
		if resp, err := x.runner.unstamped(ctx, x.plan); !errors.Is(err, errAgain) {
			return resp, err
		}
	}
	defer x.unlatch()
	for {
		if err := x.latch(ctx); err != nil {
			return nil, err
		}
		resp, decided, err := x.attempt(ctx)
		switch {
		case decided || !errors.Is(err, errAgain):
			return resp, err
		case errors.Is(err, errAway):
			x.unlatch()
			if !x.rest.Wait(ctx) {
				return nil, ctx.Err()
			}
		}
	}
}

// tried says that nobody need wait for the transaction any more, if somebody does.
func (x *crossing) tried() {
	if x.left != nil {
		x.left()
	}
}

// latch waits for the transaction's latches, unless it still has them; and before that, holding nothing, for the members that
// were away when somebody asked them last.
func (x *crossing) latch(ctx context.Context) (err error) {
	if x.held != nil {
		return ctx.Err()
	}
	for _, s := range x.shares {
		if err := x.runner.cfg.Members[s.Member].AwaitBack(ctx, x.runner.cfg.Timeout); err != nil {
			return err
		}
	}
	x.held, err = x.runner.latches.Acquire(ctx, x.claims)
	return err
}

// unlatch lets the next ones have the latches.
func (x *crossing) unlatch() {
	x.held.Release()
	x.held = nil
}

// foreseen reports whether the transaction would change nothing, as far as this process knows: its compares fail. Then it
// need not lock anything to find out.
func (x *crossing) foreseen() bool {
	if x.plan.NeedValue || x.plan.Exclusive() {
		return false
	}
	v := cacheView{x.runner, new(bool)}
	run, err := x.plan.Evaluate(v)
	return err == nil && !run.Writes(v) && !*v.unknown
}

// cacheView is what the state cache knows of single keys.
type cacheView struct {
	runner  *Runner
	unknown *bool // set when a key was asked for that is not in the cache
}

// Get implements translate.View.
func (v cacheView) Get(key []byte) *mvccpb.KeyValue {
	s, ok := v.runner.cfg.Cache.Get(key)
	*v.unknown = *v.unknown || !ok
	return member.Uncached(key, s).KV
}

// Range implements translate.View.
func (v cacheView) Range(translate.Range) []*mvccpb.KeyValue { return nil }

// attempt locks, evaluates and decides once. decided: the latches are released with the transaction's parts.
func (x *crossing) attempt(ctx context.Context) (resp *pb.TxnResponse, decided bool, err error) {
	f, err := x.runner.cfg.Feeds.Wait(ctx)
	if err != nil {
		return nil, false, err
	}
	x.begin(f)
	keep := false
	defer func() { //nolint:contextcheck // locks are given back whatever ends the attempt
		x.tried()
		if !keep {
			x.abandon()
		}
	}()
	if err := x.lock(ctx, f); err != nil {
		return nil, false, err
	}
	if err := x.showHeads(ctx); err != nil {
		return nil, false, err
	}
	locked := x.plan.NewCross(x.runner.cfg.Ring, x.shares, x.locked)
	run, writes, err := locked.Run()
	if err != nil || !writes {
		return x.stepAside(ctx)
	}
	if err := x.checkReads(ctx, f, run); err != nil {
		return nil, false, err
	}
	if kept := locked.Unheld(run); len(kept) > 0 {
		x.addLeases(kept)
		return nil, false, errAgain
	}
	if locked.Attaches(run) != nil { // what is left of the lease has to go first
		return x.stepAside(ctx)
	}
	d, err := x.decide(locked, run) //nolint:contextcheck // the outcome has to be known whoever has gone
	if err != nil {
		return nil, false, err
	}
	keep = true
	x.finish(d) //nolint:contextcheck // what is cleaned up is the process's
	if len(x.plan.Deleted) > 0 {
		x.runner.cfg.OnRangeDelete(d.Stamp)
	}
	x.tried() // the answer may have to wait
	resp, err = x.runner.answer(ctx, x.plan, run, d.Stamp, d.Results[0])
	return resp, true, err
}

func (x *crossing) begin(f *feed.Feed) {
	var reserved time.Duration // how long whole members may be waited for, one after the other, and be held meanwhile
	for _, s := range x.shares {
		if s.Whole {
			reserved += reserveTime(f)
		}
	}
	if reserved > 0 {
		x.patience = max(x.patience, min(feed.MinPatience+reserved, feed.MaxPatience))
	}
	x.holder = format.Holder{ID: format.NewTxnID(), Primary: x.runner.cfg.Ring.Number(x.primary()), Patience: x.patience}
	x.epoch = x.runner.cfg.Clock.Epoch()
	x.locked = make([]*translate.Locked, len(x.shares))
	x.began = time.Now()
	x.noted.Store(false)
	for i := range x.shares {
		x.shares[i].Apart = x.runner.apart.Load()
	}
	// What is in others' way takes locks.
	x.shares[0].Pinned = x.simple && !x.met && reserved == 0 && len(x.shares) > 1 && x.shares[0].Pinnable()
	x.runner.open.Store(x.holder.ID, struct{}{})
}

// primary is the member that the decision is on.
func (x *crossing) primary() int { return x.shares[0].Member }

// addLeases makes the following attempts hold these leases as well, on every share.
func (x *crossing) addLeases(leases []int64) {
	for i := range x.shares {
		x.shares[i].Leases = append(slices.Clip(x.shares[i].Leases), leases...)
	}
}

// stepAside gives everything back, the latches included, and answers from a snapshot: that may have to wait for members that the
// transaction does not touch, or to delete the keys of a lease that has ended.
func (x *crossing) stepAside(ctx context.Context) (*pb.TxnResponse, bool, error) {
	x.abandon() //nolint:contextcheck // locks are given back whatever ends the attempt
	x.unlatch()
	resp, err := x.runner.unstamped(ctx, x.plan)
	return resp, false, err
}

// unstamped answers a transaction that changes nothing, from a snapshot, with etcd's error if it is one.
func (r *Runner) unstamped(ctx context.Context, plan *translate.Plan) (*pb.TxnResponse, error) {
	resp, writes, err := r.cfg.Reads.AnswerUnstamped(ctx, plan, false)
	if err == nil && writes {
		err = errAgain // it was a moment ago
	}
	return resp, err
}
