package mergedlog

import (
	"context"
	"sync"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/pkg/v3/notify"

	"github.com/metaetcd/metaetcd/internal/format"
)

// OutcomeKind classifies the outcome of a write that was sent.
type OutcomeKind uint8

// The kinds of outcomes.
const (
	Committed OutcomeKind = iota + 1 // The write took effect exactly once.
	Rejected                         // The write reached the member and changed nothing.
	Dead                             // The write had no effect, and never will.
)

// Outcome is the outcome of a write that was sent.
type Outcome struct {
	Kind   OutcomeKind
	Reason format.MarkKind // Reason is the kind of the write's mark, or 0 if Kind is Dead.
	// Rev is the member revision of the write's mark. If Kind is Dead, it is a member revision by
	// which the write could no longer commit.
	Rev int64
}

// Sent describes a write that is about to be sent to a member.
type Sent struct {
	Stamp int64
	// Txn is the etcd request, or the portion of it that performs this write. If compaction removes
	// the write's mark, the keys that Txn puts can still show the outcome. Txn may be nil, which
	// makes ErrForgotten more likely.
	Txn *pb.TxnRequest

	// SharesClock means that the batch may set a slot clock (the record of the latest stamp
	// in a slot of keys) to Stamp even if this write is rejected. Such a slot clock then
	// does not prove that the write committed.
	SharesClock bool
}

// InDoubtWrites tracks the writes that a process has sent and whose outcomes it
// does not know yet. The logs that share it report what their streams deliver.
// It is safe for concurrent use.
//
// A write can no longer commit if a fence at or above its stamp arrives before its mark. To be sure
// that there was no mark, the process must have seen every member revision since before the write
// was sent. If compaction overtakes a stream, the process opens a new log, and neither log receives
// the revisions in between (see Unseen). The write then stays in doubt until the caller has
// supplied those revisions through ObserveState and ObserveRevision.
type InDoubtWrites struct {
	slotOf  func(key []byte) int
	members []*memberView

	mu sync.Mutex // mu guards the fields of each memberView, except memberView.known.
}

// memberView is what the process has seen of one member.
type memberView struct {
	// known is a revision that the member has reached. Any write sent from now
	// on commits above it.
	known atomic.Int64

	generation int         // generation of the newest log; older logs are ignored
	now        MemberState // now is the position of the newest log's stream.
	from       int64       // The newest log's stream has delivered the member revisions (from, now.Rev].
	sent       map[writeID]*inDoubtWrite
	changed    *notify.Notifier // fires when a waiter's result may have changed
}

// writeID identifies a write. The stamp alone is not enough: after the
// coordinator loses its data, a stamp that never committed can be allocated
// again.
type writeID struct{ epoch, stamp int64 }

// inDoubtWrite is the state of one tracked write.
type inDoubtWrite struct {
	Outcome // Kind is 0 while the outcome is unknown
	txn     *pb.TxnRequest
	after   int64 // the write has no mark at or below this member revision
	lost    bool  // compaction has removed the evidence of the outcome

	sharesClock bool // sharesClock is a copy of Sent.SharesClock.
}

// NewInDoubtWrites returns an InDoubtWrites that tracks no writes yet. Its arguments are like
// Config.Members and Config.SlotOf.
func NewInDoubtWrites(members int, slotOf func(key []byte) int) *InDoubtWrites {
	d := &InDoubtWrites{slotOf: slotOf, members: make([]*memberView, members)}
	for i := range d.members {
		d.members[i] = &memberView{sent: map[writeID]*inDoubtWrite{}, changed: notify.NewNotifier()}
	}
	return d
}

// Reached records that a response has shown the member at member revision rev. The marks of writes
// that are tracked afterwards need to be searched for only above rev.
func (d *InDoubtWrites) Reached(member int, rev int64) {
	known := &d.members[member].known
	for {
		old := known.Load()
		if rev <= old || known.CompareAndSwap(old, rev) {
			return
		}
	}
}

// Track starts tracking writes. Call it before sending them to the member.
func (d *InDoubtWrites) Track(member int, epoch int64, sent ...Sent) {
	d.mu.Lock()
	defer d.mu.Unlock()
	o := d.members[member]
	after := o.known.Load()
	qs := make([]inDoubtWrite, len(sent))
	for i, s := range sent {
		qs[i] = inDoubtWrite{txn: s.Txn, after: after, sharesClock: s.SharesClock}
		o.sent[writeID{epoch, s.Stamp}] = &qs[i]
	}
}

// Untrack stops tracking writes.
func (d *InDoubtWrites) Untrack(member int, epoch int64, stamps ...int64) {
	d.mu.Lock()
	defer d.mu.Unlock()
	o := d.members[member]
	for _, s := range stamps {
		delete(o.sent, writeID{epoch, s})
	}
	o.wake()
}

// Outcome waits until the outcome of a tracked write is certain. Either its
// mark appears on the member in its epoch, or a newer epoch or a fence at or
// above its stamp appears first, and the write is dead. Outcome fails with the
// context's error, ErrUntracked or ErrForgotten.
func (d *InDoubtWrites) Outcome(ctx context.Context, member int, epoch, stamp int64) (Outcome, error) {
	return d.wait(ctx, member, writeID{epoch, stamp}, forever)
}

// Seen is like Outcome, but also returns once all member revisions up to rev have been
// searched for the write's mark. Kind is 0 if the write has no outcome by then.
func (d *InDoubtWrites) Seen(ctx context.Context, member int, epoch, stamp, rev int64) (Outcome, error) {
	return d.wait(ctx, member, writeID{epoch, stamp}, rev)
}

func (d *InDoubtWrites) wait(ctx context.Context, member int, of writeID, rev int64) (Outcome, error) {
	for {
		out, changed, err := d.check(d.members[member], of, rev)
		if changed == nil {
			return out, err
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return Outcome{}, ctx.Err()
		}
	}
}

// check returns the result for Outcome or Seen, with a nil channel, if that result is certain.
// Otherwise it returns a channel that is closed when the caller should check again.
func (d *InDoubtWrites) check(o *memberView, of writeID, rev int64) (Outcome, <-chan struct{}, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	q, ok := o.sent[of]
	switch {
	case !ok:
		return Outcome{}, nil, ErrUntracked
	case q.Kind != 0:
		return q.Outcome, nil, nil
	case q.lost:
		return Outcome{}, nil, ErrForgotten
	case o.covers(q) && o.dead(of):
		return Outcome{Kind: Dead, Rev: o.now.Rev}, nil, nil
	case o.covers(q) && o.now.Rev >= rev:
		return Outcome{}, nil, nil
	}
	return Outcome{}, o.changed.Receive(), nil
}

// covers reports whether every member revision at which q may have committed, up to the
// stream's position, has been searched for its mark.
func (o *memberView) covers(q *inDoubtWrite) bool { return !q.lost && q.after >= o.from }

// dead reports whether a write that has no mark so far can never commit.
func (o *memberView) dead(of writeID) bool { return o.now.Epoch > of.epoch || o.now.Fence >= of.stamp }

func (o *memberView) wake() { o.changed.Notify() }

// open registers a new log whose stream starts after s.Rev, and returns the log's generation: a
// number that identifies the log in later calls. It first saves what the previous log has shown
// about each write in doubt.
func (d *InDoubtWrites) open(member int, s MemberState) (log int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	o := d.members[member]
	for of, q := range o.sent {
		if q.Kind != 0 || !o.covers(q) {
			continue
		}
		if o.dead(of) {
			q.Outcome = Outcome{Kind: Dead, Rev: o.now.Rev}
		}
		q.after = max(q.after, o.now.Rev)
	}
	o.generation++
	o.from = s.Rev
	o.now = s
	d.Reached(member, s.Rev)
	o.wake()
	return o.generation
}

// advance records the new position of a member's stream. It ignores the call unless log is
// the newest generation.
func (d *InDoubtWrites) advance(member, log int, s MemberState) {
	d.mu.Lock()
	defer d.mu.Unlock()
	o := d.members[member]
	if log != o.generation {
		return
	}
	o.now = s
	d.Reached(member, s.Rev)
	o.wake()
}

// recordMarks resolves the tracked writes that have marks in rev, the stream's next revision. The
// marks belong to the epoch that the member was in before rev. recordMarks ignores the call unless
// log is the newest generation.
func (d *InDoubtWrites) recordMarks(member, log int, rev int64, marks []mark) {
	d.mu.Lock()
	defer d.mu.Unlock()
	o := d.members[member]
	if log != o.generation || len(o.sent) == 0 {
		return
	}
	for _, mk := range marks {
		if q, ok := o.sent[writeID{o.now.Epoch, mk.stamp}]; ok && q.Kind == 0 {
			q.resolve(mk, rev)
		}
	}
}

// resolve sets the outcome from a mark at member revision rev.
func (q *inDoubtWrite) resolve(mk mark, rev int64) {
	q.Outcome = Outcome{Kind: Rejected, Reason: mk.kind, Rev: rev}
	if mk.kind.Committed() {
		q.Kind = Committed
	}
}
