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

// errReconsider ends an operation that turned out, once its keys' state was known, not to change anything: it needs no stamp.
var errReconsider = errors.New("nothing to write in the known state")

// transaction is one on its way to its member. Its lane builds it while the caller waits, never both at once.
type transaction struct {
	writer *Writer
	plan   *translate.Plan
	member *member.Member

	feed  *feed.Feed      // of the attempt under way
	read  *member.Reading // what was read for this transaction; nil: the state cache must do
	run   *translate.Run  // as built last
	built []builtKey      // the states it was evaluated and built on, in the order of the plan's keys
	room  [1]builtKey     // for built of most transactions
	stale bool            // the last attempt was built on a state that no longer held

	novel bool // its key is unknown, and is taken for new

	losses    int          // attempts that met other writers, locks or fences
	overtakes int          // attempts that were overtaken, and are not counted as losses
	refused   commit.Stamp // of the last attempt that its guard has refused on the member; zero: there was none, or it was used
}

type builtKey struct {
	known bool // the state has been asked for
	state translate.State
}

// attempt tries to land the transaction once. done: resp is the answer.
func (t *transaction) attempt(ctx context.Context, answer answerFunc) (resp *pb.TxnResponse, done bool, err error) {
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
		case r.Outcome.Together: // another operation's guard may have failed
		case t.overtakes < maxOvertakes && t.overtaken(r):
			t.overtakes++
		case r.Outcome.Fenced:
			t.losses++
		default:
			t.losses++
			t.writer.rivals.lost(slots, time.Since(began))
		}
		if !r.Settled && !r.Outcome.Fenced { // by its guard, which a member looks at in the stamp's epoch only
			t.refused = commit.Stamp{Rev: r.Stamp, Epoch: r.Epoch}
		}
		return nil, false, nil
	}
	t.writer.rivals.landed(slots, time.Since(began))
	if len(t.plan.Deleted) > 0 {
		t.writer.DropEntriesBehind(r.Stamp) //nolint:contextcheck // it goes on without the caller
	}
	resp, err = answer(r)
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

// contended are the slots where others may be in the transaction's way.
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

// prepare makes the operation for the lane. It reports false when the known state says that nothing would be written.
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
	if t.stale || !t.plan.AlwaysWrites() || !t.leasesLive() { // it takes a stamp when it is known to need one
		rd, err := member.WhenBack(ctx, t.writer.cfg.Life, func() (*member.Reading, error) { return t.readKeys(ctx, missing, t.stale) })
		if err != nil {
			return nil, false, err
		}
		t.keep(rd)
		return t.judged(op)
	}
	// The read runs beside the stamp: the lane builds the operation when both are there.
	op.Missing = missing
	op.Know = func(rev int64, states []translate.State) {
		t.keep(&member.Reading{Rev: rev, Keys: missing, States: states})
	}
	return op, true, nil
}

// judged is what prepare returns once the state is known. It fails with translate.ErrRounds before a stamp is taken.
func (t *transaction) judged(op *commit.Op) (*commit.Op, bool, error) {
	writes := t.wouldWrite()
	if writes && t.run.Rounds() {
		return nil, false, translate.ErrRounds
	}
	return op, writes, nil
}

// wouldWrite evaluates the transaction on what is known. An error of etcd's (a put that keeps the value of an absent
// key) must be decided on a snapshot, like everything that writes nothing.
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

// unstamped answers from a snapshot if nothing is written there either. Otherwise what this process knew was outdated: the attempt is lost.
func (t *transaction) unstamped(ctx context.Context) (*pb.TxnResponse, bool, error) {
	var resp *pb.TxnResponse
	var writes bool
	var err error
	if at := t.refused; at != (commit.Stamp{}) {
		t.refused = commit.Stamp{} // if that is not enough, the next time looks further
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

// answer builds the response of a landed transaction.
func (t *transaction) answer(ctx context.Context, r commit.Result) (*pb.TxnResponse, error) {
	results := r.Outcome.Results
	if r.Settled { // the member's answer was lost; for puts that tell nothing of what was there, none is needed
		results = make([]translate.Result, len(t.run.Steps))
	}
	tells := func(s translate.Step) bool { return s.Put == nil || s.Put.PrevKv }
	if t.run.Reads || r.Settled && slices.ContainsFunc(t.run.Steps, tells) {
		var err error
		if results, err = t.writer.cfg.Reads.Replay(ctx, t.run, r.Stamp); err != nil {
			return nil, err
		}
	}
	return t.writer.cfg.Reads.Landed(t.plan, t.run, r.Stamp, results), nil
}
