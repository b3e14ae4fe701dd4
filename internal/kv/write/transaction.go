package write

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// errNoWrite fails an operation that turns out to change nothing once the
// states of its keys are known. It needs no stamp.
var errReconsider = errors.New("nothing to write in the known state")

// transaction is a write to a single member. The caller's goroutine and the
// write queue take turns using it: the queue builds it while the caller waits.
type transaction struct {
	writer *Writer
	plan   *translate.Plan
	member *member.Member

	feed  *feed.Feed      // feed of the current attempt
	read  *member.Reading // states that were read; if nil, the cache is used
	run   *translate.Run  // latest evaluation
	built []builtKey      // evaluated states, in the order of plan.Keys
	room  [1]builtKey     // avoids an allocation for a single key
	stale bool            // the last attempt was built on stale state

	novel bool // its key is unknown and assumed absent

	losses    int // attempts lost to other writers, locks or fences
	overtakes int // overtaken attempts, not counted in losses
	// rejected is the stamp of the last attempt that failed a guard. It is zero
	// if there is none, or once respondFromSnapshot has used it.
	refused commit.Stamp
}

type builtKey struct {
	known bool // state has been looked up
	state translate.State
}

// attempt tries once to commit the transaction. If done is true, resp and err
// are final.
func (t *transaction) attempt(ctx context.Context, respond answerFunc) (resp *pb.TxnResponse, done bool, err error) {
	if t.feed, err = t.writer.cfg.Feeds.Wait(ctx); err != nil {
		return nil, false, err
	}
	slots := t.contended()
	if err := t.writer.rivals.await(ctx, slots); err != nil {
		return nil, false, err
	}
	op, ready, err := t.prepare(ctx)
	if err != nil {
		return nil, false, err
	}
	if !ready {
		return t.unstamped(ctx)
	}
	began := time.Now()
	r, err := t.writer.cfg.Commit.Do(ctx, t.member.Index, op)
	switch {
	case errors.Is(err, errReconsider):
		return t.unstamped(ctx)
	case err != nil:
		return nil, false, err
	case !r.Outcome.Landed:
		switch {
		case r.Outcome.Together: // Another operation's guard may have failed.
		case t.overtakes < maxOvertakes && t.overtaken(r):
			t.overtakes++
		case r.Outcome.Fenced:
			t.losses++
		default:
			t.losses++
			t.writer.rivals.lost(slots, time.Since(began))
		}
		if !r.Settled && !r.Outcome.Fenced {
			// A guard failed. A member checks guards only in the stamp's epoch.
			t.refused = commit.Stamp{Rev: r.Stamp, Epoch: r.Epoch}
		}
		return nil, false, nil
	}
	t.writer.rivals.landed(slots, time.Since(began))
	if len(t.plan.Deleted) > 0 {
		t.writer.DropEntriesBehind(r.Stamp) //nolint:contextcheck // the cleanup outlives the caller
	}
	resp, err = respond(r)
	return resp, true, err
}

// maxOvertakes is how often an overtaken transaction retries at once. After
// that it counts losses, so that a process whose requests always arrive later
// than those of others ends up taking locks, and does not starve.
const maxOvertakes = 8

// overtaken reports whether an attempt was rejected although its keys had not
// changed. Usually another process took a later stamp, arrived first, and set
// the slot's clock for a different key. A new stamp is all that is needed then.
// Backing off would not help, and a lock would reject every other write in the
// slot, whose writers would then take locks as well.
func (t *transaction) overtaken(r commit.Result) bool {
	later := func(s translate.State) bool { return s.KV.GetModRevision() >= r.Stamp }
	o := r.Outcome
	return !t.plan.Exclusive() && len(o.States) > 0 && !t.differs(o) && !slices.ContainsFunc(o.States, later)
}

// contendedSlots returns the slots that are subject to contention backoff.
func (t *transaction) contended() []int {
	if t.plan.Blind() {
		return nil
	}
	slots := make([]int, len(t.plan.Keys))
	for i, k := range t.plan.Keys {
		slots[i] = t.writer.cfg.Ring.Slot(k)
	}
	return slots
}

// prepare returns the operation to queue. It returns false if the known states
// show that the transaction would write nothing.
func (t *transaction) prepare(ctx context.Context) (*commit.Op, bool, error) {
	op := &commit.Op{Keys: t.plan.Keys, Size: t.plan.Size(), Learn: t.learn}
	if t.plan.Exclusive() {
		if err := t.lookAtLeases(ctx); err != nil {
			return nil, false, err
		}
		rd, err := member.WhenBack(ctx, t.writer.cfg.Life, func() (*member.Reading, error) { return t.writer.cfg.Reads.ReadState(ctx, t.member, t.plan) })
		if err != nil {
			return nil, false, err
		}
		t.read = rd
		op.Exclude = t.exclude
		return t.judged(op)
	}
	op.Build = t.build
	if err := t.lookAtLeases(ctx); err != nil {
		return nil, false, err
	}
	missing := t.missing()
	if t.tooMany(missing) {
		return nil, false, rpctypes.ErrGRPCTooManyOps
	}
	if len(missing) == 0 {
		if t.plan.Blind() && len(t.plan.Leases) == 0 {
			return op, true, nil
		}
		return t.judged(op)
	}
	if t.stale || !t.plan.AlwaysWrites() || !t.leasesLive() {
		// Read first, and take a stamp only if one is needed.
		rd, err := member.WhenBack(ctx, t.writer.cfg.Life, func() (*member.Reading, error) { return t.readKeys(ctx, missing, t.stale) })
		if err != nil {
			return nil, false, err
		}
		t.keep(rd)
		return t.judged(op)
	}
	// Read the states while the stamp is allocated. The queue builds the
	// operation when it has both.
	op.Missing = missing
	op.Know = func(rev int64, states []translate.State) {
		t.keep(&member.Reading{Rev: rev, Keys: missing, States: states})
	}
	return op, true, nil
}

// evaluate completes prepare once the states are known. It returns
// translate.ErrRounds, before a stamp is taken, if the writes need several
// requests.
func (t *transaction) judged(op *commit.Op) (*commit.Op, bool, error) {
	writes := t.wouldWrite()
	if writes && t.run.Rounds() {
		return nil, false, translate.ErrRounds
	}
	return op, writes, nil
}

// wouldWrite evaluates the transaction on the known states and reports whether
// it writes. It returns false for an etcd error, such as a put that keeps the
// value of an absent key, because errors must be confirmed on a snapshot too.
func (t *transaction) wouldWrite() bool {
	if t.built == nil {
		t.built = slices.Grow(t.room[:0], len(t.plan.Keys))[:len(t.plan.Keys)]
	}
	clear(t.built)
	run, err := t.plan.Evaluate(t)
	if err != nil || !run.Writes(t) || !t.writer.cfg.Reads.Readable(t.feed, run) || !t.leasesOf(run) {
		return false
	}
	t.run = run
	if t.read != nil && t.plan.Exclusive() {
		return run.WritesBeside(t.read.EmptyRanges, t)
	}
	return true
}

func (t *transaction) build(stamp int64, index int, sole *translate.Sole) (*translate.Guarded, error) {
	if !t.wouldWrite() {
		return nil, errReconsider
	}
	t.run.Sole = sole
	return t.plan.Guard(t.run, t.state, stamp, index, t.writer.cfg.Ring.Slot)
}

func (t *transaction) exclude(stamp, epoch int64) (*translate.Exclusive, error) {
	if !t.wouldWrite() {
		return nil, errReconsider
	}
	return t.plan.Exclude(t.run, t.state, t.read.Rev, stamp, epoch, t.writer.cfg.Feeds.Closed(), t.writer.cfg.Ring.Slot)
}

// respondFromSnapshot evaluates the transaction on a snapshot, and responds if
// it writes nothing there. Otherwise the known states were stale, and the
// attempt counts as a loss.
func (t *transaction) unstamped(ctx context.Context) (*pb.TxnResponse, bool, error) {
	var resp *pb.TxnResponse
	var writes bool
	var err error
	if at := t.refused; at != (commit.Stamp{}) {
		t.refused = commit.Stamp{} // If this snapshot is too old, the next attempt takes a newer one.
		resp, writes, err = t.writer.cfg.Reads.AnswerRefused(ctx, t.plan, at)
	} else {
		resp, writes, err = t.writer.cfg.Reads.AnswerUnstamped(ctx, t.plan, false)
	}
	if err != nil || !writes {
		return resp, true, err
	}
	t.losses++
	if t.tooMany(t.plan.Keys) {
		return nil, false, rpctypes.ErrGRPCTooManyOps
	}
	if !t.plan.Exclusive() {
		t.fetch(ctx, t.plan.Keys, true)
	}
	return nil, false, nil
}

// respond builds the response of a committed transaction.
func (t *transaction) answer(ctx context.Context, r commit.Result) (*pb.TxnResponse, error) {
	results := r.Outcome.Results
	if r.Settled { // The member's response was lost. Puts without PrevKv do not need it.
		results = make([]translate.Result, len(t.run.Steps))
	}
	needsResult := func(s translate.Step) bool { return s.Put == nil || s.Put.PrevKv }
	if t.run.Reads || r.Settled && slices.ContainsFunc(t.run.Steps, needsResult) {
		var err error
		if results, err = t.writer.cfg.Reads.Replay(ctx, t.run, r.Stamp); err != nil {
			return nil, err
		}
	}
	return t.writer.cfg.Reads.Landed(t.plan, t.run, r.Stamp, results), nil
}
