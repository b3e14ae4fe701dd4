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

// Run runs a transaction under locks. It returns etcd's response or error,
// ctx.Err(), the reason why the process stopped, or commit.ErrUnknown if the
// outcome cannot be determined. If ctx ends, the transaction winds down in the
// background. It may still commit if it was about to be decided.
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

// runTwoPhase runs x on its own goroutine, so that x can finish or release its
// locks after ctx ends.
func (r *Runner) cross(ctx context.Context, x *crossing) (*pb.TxnResponse, error) {
	x.callers.Add(ctx)
	result := make(chan answer, 1)
	if !r.cfg.Life.Spawn(func() {
		resp, err := x.run(ctx)
		result <- answer{resp, err}
	}) {
		return nil, r.cfg.Life.Cause()
	}
	select {
	case a := <-result:
		return a.resp, a.err
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// txnResult is the result that a caller receives.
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

// twoPhaseTxn is the state of one two-phase commit. Its methods run on one
// goroutine, except that participants may be locked concurrently.
type crossing struct {
	runner   *Runner
	plan     *translate.Plan
	shares   []translate.Share
	claims   []syncutil.LatchClaim
	patience time.Duration
	simple   bool // the plan is simple and fits into a batch
	met      bool // an attempt conflicted with another writer
	callers  tracing.Callers
	values   []values // by participant

	left func() // lets the next batch start; may be nil

	// State of the current attempt.
	holder format.Holder
	epoch  int64
	began  time.Time
	locked []*translate.Locked  // an entry is nil unless known to be locked
	noted  atomic.Bool          // a resolver may write an abort record
	held   *syncutil.LatchGuard // nil if the latches are not held
	rest   syncutil.Backoff     // delays retries after errUnavailable
}

var (
	// errRetry restarts a transaction.
	errAgain = errors.New("the transaction must be retried")
	// errUnavailable restarts a transaction once an unavailable member has
	// recovered.
	errAway = fmt.Errorf("%w: a member is unavailable", errAgain)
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

// unblockBatcher lets the transactions queued behind this one proceed.
func (x *crossing) tried() {
	if x.left != nil {
		x.left()
	}
}

// latch acquires the transaction's latches, unless it still holds them. It
// first waits, holding nothing, for participants that were last seen
// unavailable.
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

// unlatch releases the latches.
func (x *crossing) unlatch() {
	x.held.Release()
	x.held = nil
}

// predictsNoWrite reports whether the state cache shows that the transaction
// would write nothing. A snapshot can then confirm that without locks.
func (x *crossing) foreseen() bool {
	if x.plan.NeedValue || x.plan.Exclusive() {
		return false
	}
	v := cacheView{x.runner, new(bool)}
	run, err := x.plan.Evaluate(v)
	return err == nil && !run.Writes(v) && !*v.unknown
}

// cacheView is a translate.View of the state cache. It has no ranges.
type cacheView struct {
	runner  *Runner
	unknown *bool // set when Get misses the cache
}

// Get implements translate.View.
func (v cacheView) Get(key []byte) *mvccpb.KeyValue {
	s, ok := v.runner.cfg.Cache.Get(key)
	*v.unknown = *v.unknown || !ok
	return member.Uncached(key, s).KV
}

// Range implements translate.View.
func (v cacheView) Range(translate.Range) []*mvccpb.KeyValue { return nil }

// attempt locks, evaluates and decides once. If decided is true, the latches
// are released as the parts are applied.
func (x *crossing) attempt(ctx context.Context) (resp *pb.TxnResponse, decided bool, err error) {
	f, err := x.runner.cfg.Feeds.Wait(ctx)
	if err != nil {
		return nil, false, err
	}
	x.begin(f)
	keep := false
	defer func() { //nolint:contextcheck // locks are released even if ctx has ended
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
	if locked.Attaches(run) != nil { // The remains of an ended lease must be reaped first.
		return x.stepAside(ctx)
	}
	d, err := x.decide(locked, run) //nolint:contextcheck // the outcome is needed even if ctx has ended
	if err != nil {
		return nil, false, err
	}
	keep = true
	x.finish(d) //nolint:contextcheck // the cleanup outlives the caller
	if len(x.plan.Deleted) > 0 {
		x.runner.cfg.OnRangeDelete(d.Stamp)
	}
	x.tried() // Building the response may block.
	resp, err = x.runner.answer(ctx, x.plan, run, d.Stamp, d.Results[0])
	return resp, true, err
}

func (x *crossing) begin(f *feed.Feed) {
	// reserved is the total time that reserving whole members may take. Earlier
	// locks are held meanwhile.
	var reserved time.Duration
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
	// After a conflict, lock the primary instead of pinning it.
	x.shares[0].Pinned = x.simple && !x.met && reserved == 0 && len(x.shares) > 1 && x.shares[0].Pinnable()
	x.runner.open.Store(x.holder.ID, struct{}{})
}

// primary returns the member that stores the decision.
func (x *crossing) primary() int { return x.shares[0].Member }

// addLeases makes later attempts also hold these leases, on every participant.
func (x *crossing) addLeases(leases []int64) {
	for i := range x.shares {
		x.shares[i].Leases = append(slices.Clip(x.shares[i].Leases), leases...)
	}
}

// releaseAndRespond releases the locks and latches, and then responds from a
// snapshot. The snapshot may have to wait for other members, or for an ended
// lease to be reaped.
func (x *crossing) stepAside(ctx context.Context) (*pb.TxnResponse, bool, error) {
	x.abandon() //nolint:contextcheck // locks are released even if ctx has ended
	x.unlatch()
	resp, err := x.runner.unstamped(ctx, x.plan)
	return resp, false, err
}

// respondFromSnapshot evaluates a transaction that should write nothing on a
// snapshot, and returns etcd's response or error. It returns errRetry if the
// transaction does write there.
func (r *Runner) unstamped(ctx context.Context, plan *translate.Plan) (*pb.TxnResponse, error) {
	resp, writes, err := r.cfg.Reads.AnswerUnstamped(ctx, plan, false)
	if err == nil && writes {
		err = errAgain // The state has changed since.
	}
	return resp, err
}
