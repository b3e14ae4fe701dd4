package commit

import (
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// stallAfter is how long a batch may be in flight before its queue stalls.
const stallAfter = time.Second

// resendAfter is how long a batch waits before it passes on abandoned stamps
// that its member failed to mark.
const resendAfter = 100 * time.Millisecond

// stamps pairs each number with the batch's epoch.
func (b *flight) stamps(numbers ...int64) []Stamp {
	ss := make([]Stamp, len(numbers))
	for i, n := range numbers {
		ss[i] = Stamp{n, b.epoch}
	}
	return ss
}

// abandon passes stamps of the batch to the first healthy queue, starting at
// index.
func (b *flight) giveUp(index int, numbers ...int64) {
	b.l.p.surrender(index, b.stamps(numbers...)...)
}

// run sends the batch and delivers every outcome. The batch counts as in flight
// until all outcomes are known.
func (b *flight) fly() {
	b.watch()
	if b.exclusive != nil {
		b.sendAlone()
	} else {
		b.parts = [][]built{b.ops}
		b.sendParts()
	}
	b.land()
}

// sendChunks sends the remaining chunks, from the top of the stack.
func (b *flight) sendParts() {
	for n := len(b.parts); n > 0; n = len(b.parts) {
		ops := b.parts[n-1]
		b.parts = b.parts[:n-1]
		b.conclude(b.ask(ops))
	}
}

// startStallTimer stalls the queue if the batch has not completed within
// stallAfter.
func (b *flight) watch() {
	b.lateHandled = make(chan struct{})
	b.late = time.AfterFunc(stallAfter, func() {
		defer close(b.lateHandled)
		b.stall()
	})
}

// stall marks the batch as overdue and stalls its queue. It is idempotent.
func (b *flight) stall() {
	l := b.l
	var abandoned []Stamp
	l.mu.Lock()
	if !b.stalled {
		b.stalled = true
		abandoned = l.stallLocked()
	}
	l.mu.Unlock()
	l.p.surrender(l.index+1, abandoned...)
}

// complete removes the batch from its queue once all outcomes are known.
func (b *flight) land() {
	if !b.late.Stop() {
		<-b.lateHandled
	}
	l := b.l
	l.mu.Lock()
	l.flights--
	if !b.light {
		l.laden--
		l.policy.batchDone(len(b.ops), time.Since(b.departed))
	}
	l.order.freeSlots(b)
	if b.alone != nil {
		l.alone = false
	}
	recovered := false
	if b.stalled {
		l.stalled--
		recovered = l.stalled == 0
	}
	l.mu.Unlock()
	l.p.flightDone()
	if recovered {
		l.p.surrender(l.index, l.p.found()...)
	}
	l.wake()
}

// reply is the result of sending one chunk of a batch.
type reply struct {
	ops       []built
	surrender []int64
	together  bool
	outs      []translate.Outcome
	// rejected is set if the member rejected the chunk as a whole. Its stamps
	// still need marks.
	refused *translate.Batch
	err     error

	rev    int64 // member revision of the commit
	before int64 // see singleWriterState.committed
}

// send sends ops, and any abandoned stamps not yet sent, in one transaction.
func (b *flight) ask(ops []built) reply {
	p, abandoned := b.l.p, b.surrender
	b.surrender = nil
	tb := translate.Batch{Epoch: b.epoch, Closed: p.cfg.Closed(), Surrender: abandoned, Ops: make([]*translate.Guarded, len(ops))}
	for i, o := range ops {
		tb.Ops[i] = o.guarded
	}
	tb.Together = !b.l.policy.independent.Skip() && tb.CanTogether(p.cfg.MaxTxnOps)
	if len(ops) == 0 && b.looks.sole != nil {
		// Marks alone need not be rejected because of another writer.
		b.looks.sole, b.looks.asks = nil, true
	}
	tb.Sole, tb.Asks = b.looks.sole, b.looks.asks
	req := tb.Request()
	p.cfg.Doubts.Track(b.l.index, b.epoch, sentOf(&tb)...)
	if h := p.cfg.OnBatch; h != nil {
		h(b.l.index, len(ops))
	}
	resp, err := b.txn(callers(ops).In(p.ctx), req)
	r := reply{ops: ops, surrender: abandoned, together: tb.Together, err: err}
	if err == nil {
		var marks bool
		if r.outs, marks, r.err = tb.Decode(resp); marks {
			r.refused = &tb
		} else if r.err == nil {
			r.rev, r.before = resp.Header.GetRevision(), tb.Before(resp)
			b.l.passes.Note(&tb, r.outs)
		}
	}
	return r
}

// handleReply delivers the outcomes. If the server rejected the request because
// of one operation, it splits the chunk and queues both halves.
func (b *flight) conclude(r reply) {
	ops, abandoned, err := r.ops, r.surrender, r.err
	b.notice(r)
	var wrong *translate.WrongEpochError
	switch {
	case err == nil:
		if r.together && len(r.outs) > 0 && b.looks.sole == nil && !r.outs[0].Fenced {
			b.l.policy.allOrNoneDone(r.outs[0].Landed)
		}
		b.blame(r)
		if r.refused != nil && len(ops)+len(abandoned) > 0 {
			b.mark(r.refused, r.outs)
		}
		b.deliver(ops, func(i int) Result { return Result{Outcome: r.outs[i]} })
	case errors.As(err, &wrong):
		b.sync()
		b.deliver(ops, refused)
	case wire.Full(err):
		b.lookBack(ops, err)
		b.giveUp(b.l.index+1, abandoned...)
	case !definite(err):
		b.stall()
		// They may be marked already, but a second mark is harmless.
		b.giveUp(b.l.index+1, abandoned...)
		b.takeBack()
		b.settle(ops, err)
	case len(ops) > 1:
		// One operation caused the error, but the server does not say which.
		// Nothing was committed, so the stamps can be sent again.
		b.surrender = abandoned
		b.parts = append(b.parts, ops[len(ops)/2:], ops[:len(ops)/2])
	default:
		b.deliver(ops, func(int) Result { return Result{Err: err} })
		if len(ops) == 0 {
			_ = syncutil.Pause(b.l.p.ctx, resendAfter)
		}
		b.giveUp(b.l.index+1, append(stampsOf(ops), abandoned...)...)
	}
}

// updateSingleWriter records what a reply shows about other writers.
func (b *flight) notice(r reply) {
	l := b.l
	l.mu.Lock()
	defer l.mu.Unlock()
	switch s := &l.solitude; {
	case r.err != nil:
		s.forget()
	case r.refused == nil:
		s.landed(b.looks, r.rev, r.before, l.flights == 1)
		if b.looks.sole != nil {
			b.looks.sole.Last = r.rev // for the next chunk
		}
	case len(r.outs) > 0 && r.outs[0].Together, len(r.outs) == 0 && b.looks.sole != nil:
		s.disturbed()
	default:
		s.forget()
	}
}

// markRejected marks the stamps of a batch that was rejected as a whole and so
// left nothing on the member. The rejection is definite, so if this request
// fails, any other queue may mark the stamps.
func (b *flight) mark(tb *translate.Batch, outs []translate.Outcome) {
	limit := b.l.p.cfg.MaxTxnOps
	resp, err := b.txn(b.waited(), tb.Mark(outs, limit))
	if err == nil {
		b.put(resp)
		err = tb.DecodeMark(outs, limit, resp)
	}
	switch {
	case err == nil:
	case errors.As(err, new(*translate.WrongEpochError)):
		b.sync() // Stamps of an old epoch need no marks.
	default:
		stamps := slices.Clone(tb.Surrender)
		for _, op := range tb.Ops {
			stamps = append(stamps, op.Stamp)
		}
		b.giveUp(b.l.index+1, stamps...)
	}
}

// recordOwnWrite records that this queue wrote the member revision in resp.
func (b *flight) put(resp *pb.TxnResponse) {
	b.l.mu.Lock()
	defer b.l.mu.Unlock()
	b.l.solitude.put(resp.Header.GetRevision())
}

// requeueUnsent returns the unsent chunks to the queue. Otherwise their stamps
// would be held until the in-doubt chunk is resolved.
func (b *flight) takeBack() {
	l := b.l
	var ops []*Op
	var numbers []int64
	l.mu.Lock()
	for _, part := range slices.Backward(b.parts) {
		for _, o := range part {
			l.order.freeKeys(o.Op)
			ops, numbers = append(ops, o.Op), append(numbers, o.stamp)
		}
	}
	b.parts = nil
	abandoned := l.requeueLocked(ops)
	l.mu.Unlock()
	l.p.cfg.Doubts.Untrack(l.index, b.epoch, numbers...)
	l.p.surrender(l.index+1, abandoned...)
}

func (b *flight) sendAlone() {
	ops := []built{{Op: b.alone, guarded: &translate.Guarded{}}}
	b.l.p.cfg.Doubts.Track(b.l.index, b.epoch, mergedlog.Sent{Stamp: b.alone.stamp, Txn: b.exclusive.Txn})
	resp, err := b.txn(b.waited(), b.exclusive.Txn)
	b.l.mu.Lock()
	b.l.solitude.forget()
	b.l.mu.Unlock()
	var out translate.Outcome
	if err == nil {
		b.put(resp)
		out, err = b.exclusive.Decode(resp)
	}
	var wrong *translate.WrongEpochError
	switch {
	case err == nil:
		b.deliver(ops, func(int) Result { return Result{Outcome: out} })
	case errors.As(err, &wrong):
		b.sync()
		b.deliver(ops, refused)
	case wire.Full(err):
		b.lookBack(ops, err)
	case !definite(err):
		b.stall()
		b.settle(ops, err)
	default:
		b.deliver(ops, func(int) Result { return Result{Err: err} })
		b.giveUp(b.l.index+1, b.alone.stamp)
	}
}

// callersContext returns the context for requests made on behalf of all the
// batch's callers.
func (b *flight) waited() context.Context {
	all := callers(b.ops)
	if b.alone != nil {
		all.Add(b.alone.ctx)
	}
	return all.In(b.l.p.ctx)
}

// txn sends a request. It retries if the server was too busy to process it.
func (b *flight) txn(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
	for {
		sent, cancel := context.WithTimeout(ctx, b.l.p.cfg.Timeout)
		resp, err := b.l.member.Txn(sent, req)
		cancel()
		if err == nil || rpctypes.ErrorDesc(err) != rpctypes.ErrorDesc(rpctypes.ErrGRPCRequestTooManyRequests) {
			return resp, err
		}
		if syncutil.Pause(ctx, 10*time.Millisecond) != nil {
			return nil, ctx.Err()
		}
	}
}

// Definite reports whether err proves that the server rejected the request and
// committed nothing. A "no space" error does not: etcd applies the request that
// crosses its quota.
func Definite(err error) bool { return definite(err) && !wire.Full(err) }

// TooLarge reports whether err means that the request exceeds the server's size
// limit.
func TooLarge(err error) bool {
	return errors.Is(err, rpctypes.ErrGRPCRequestTooLarge) || status.Code(err) == codes.ResourceExhausted && !wire.Full(err)
}

func definite(err error) bool {
	switch status.Code(err) {
	case codes.InvalidArgument, codes.NotFound, codes.AlreadyExists, codes.PermissionDenied, codes.ResourceExhausted,
		codes.FailedPrecondition, codes.OutOfRange, codes.Unimplemented, codes.Unauthenticated:
		return true
	}
	return false
}

// syncEpoch refreshes the clock's epoch after a member reported a different
// one.
func (b *flight) sync() {
	if _, err := b.l.p.cfg.Clock.Sync(b.l.p.ctx); err != nil && b.l.p.ctx.Err() == nil {
		b.l.p.cfg.Logger.Warn("could not read the clock's epoch", zap.String("member", b.l.member.Name), zap.Error(err))
	}
}

// sentOf describes the batch's operations for the InDoubtTracker.
func sentOf(tb *translate.Batch) []mergedlog.Sent {
	out, shared := make([]mergedlog.Sent, len(tb.Ops)), tb.SharedClocks()
	for i, op := range tb.Ops {
		out[i] = mergedlog.Sent{Stamp: op.Stamp, Txn: op.Txn, SharesClock: !tb.Together && shared.UsedBy(op)}
	}
	return out
}
