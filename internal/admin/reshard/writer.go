package reshard

import (
	"context"
	"crypto/rand"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// maxRecords limits the operations on records in one transaction.
const maxRecords = 1024

// writer sends a mover's transactions to one member, one at a time. It is not
// safe for concurrent use.
type writer struct {
	*Member
	view    *View
	record  format.MoveRecord // for the next transaction, except for its sequence
	guarded bulk.Writer       // by the move record
	// freeze is the epoch of the mover's own freeze while it lasts, or else 0.
	freeze int64
	chunks chunker
	reads  wire.Scan // of values that may be large

	reserve   *member.Reserve // nil unless one is set and keys are copied
	compactor *compactor      // nil unless the member is joining and keys are copied again
}

// joining reports whether no process uses the member yet.
func (w *writer) joining() bool { return w.view.Layout().Number(w.Name) == 0 }

// nesting returns how many nested transactions fit into one of the writer's, and
// how many operations into each. etcd limits the sum of the lengths of nested
// lists. This leaves room for three more operations at the top, and for a third
// level.
func (w *writer) nesting() (groups, ops int) { return w.MaxTxnOps/2 - 3, w.MaxTxnOps/2 - 1 }

// claim takes over the members from earlier movers, whose transactions are
// rejected from then on. It returns writers in the order of names, and the record
// of this version that has come furthest.
func claim(
	ctx context.Context, v *View, members map[string]*Member, names []string,
) (ws []*writer, furthest format.MoveRecord, err error) {
	mine := format.MoveRecord{Version: v.Version(), Nonce: rand.Text()}
	for _, name := range names {
		w := &writer{Member: members[name], view: v}
		renew := func(ctx context.Context) (int64, error) { return w.renew(ctx, false) }
		w.guarded = bulk.Writer{Etcd: w.etcd(), Guard: format.KeyMove, Renew: renew}
		found, _, _, err := w.readRecord(ctx)
		if err != nil {
			return nil, furthest, err
		}
		if found.Version == mine.Version {
			mine.Run = max(mine.Run, found.Run+1)
			if found.Source > furthest.Source || found.Source == furthest.Source && found.Key > furthest.Key {
				furthest = found
			}
		}
		ws = append(ws, w)
	}
	mine.Source, mine.Key, mine.Keys = furthest.Source, furthest.Key, furthest.Keys
	return ws, furthest, syncutil.FanOut(ctx, len(ws), func(ctx context.Context, i int) error {
		ws[i].record = mine
		revision, err := ws[i].renew(ctx, true)
		ws[i].guarded.Adopt(revision)
		return err
	})
}

// readRecord reads the member's move record, and returns compares that hold while
// it and the topology are unchanged.
func (w *writer) readRecord(
	ctx context.Context,
) (found format.MoveRecord, unchanged []*pb.Compare, exists bool, err error) {
	keys := [][]byte{[]byte(format.KeyMove), []byte(format.KeyTopology)}
	kvs, err := w.get(ctx, keys, false)
	if err != nil {
		return found, nil, false, err
	}
	if kvs[1] == nil {
		return found, nil, false, &topology.Error{Kind: topology.ErrLostMember, Member: w.Name}
	}
	t, err := format.ParseTopology(kvs[1].Value)
	switch {
	case err != nil:
	case t.ClusterID != w.view.ClusterID || t.Member != w.Name:
		return found, nil, false, &topology.Error{
			Kind:   topology.ErrSwappedMember,
			Member: w.Name,
			Want:   w.Name,
			Got:    t.Member,
		}
	case t.Version() > w.view.Version():
		return found, nil, false, clock.ErrSuperseded
	case kvs[0] != nil:
		found, err = format.ParseMove(kvs[0].Value)
	}
	unchanged = []*pb.Compare{
		request.ModIs(keys[0], kvs[0].GetModRevision()), request.ModIs(keys[1], kvs[1].ModRevision),
	}
	return found, unchanged, kvs[0] != nil, wire.WithMember(w.Name, err)
}

// renew advances the member's record, so that no earlier transaction can commit, and
// returns its revision. Unless takeOver is set, the record must be this mover's.
func (w *writer) renew(ctx context.Context, takeOver bool) (int64, error) {
	return syncutil.Retry(ctx, bulk.Again, func(ctx context.Context) (int64, error) {
		found, unchanged, exists, err := w.readRecord(ctx)
		switch order := found.Compare(w.record); {
		case err != nil:
			return 0, err
		case order > 0:
			return 0, ErrTakenOver
		case !takeOver && (!exists || order < 0):
			return 0, fmt.Errorf("metaetcd: member %s has lost data during the move: start the move again to recopy its keys", w.Name)
		}
		w.record.Sequence = max(w.record.Sequence, found.Sequence) + 1
		put := request.Set(format.KeyMove, w.record.Encode())
		resp, err := w.etcd().Txn(ctx, &pb.TxnRequest{Compare: unchanged, Success: []*pb.RequestOp{put}})
		if err == nil && !resp.Succeeded {
			err = bulk.ErrRejected
		}
		return resp.GetHeader().GetRevision(), err
	})
}

// note puts the mover's progress into the next record.
func (w *writer) note(p Progress) {
	w.record.Phase, w.record.Keys, w.record.TotalKeys = string(p.Phase), p.Keys, p.TotalKeys
}

// commit applies operations if the compares hold, no other mover has taken over,
// and no freeze but the mover's own has begun. If it returns neither a response
// nor an error, they may have been applied or not, but will not be later: the
// caller must read again.
func (w *writer) commit(ctx context.Context, compares []*pb.Compare, ops []*pb.RequestOp) (*pb.TxnResponse, error) {
	if !w.guarded.Settled() { // The caller's reads may predate a late transaction.
		return nil, w.guarded.Settle(ctx)
	}
	limit := format.FreezeEpoch(w.view.Clock.Epoch())
	if w.freeze != 0 {
		limit = w.freeze + 1
	}
	w.record.Sequence++
	req := &pb.TxnRequest{
		Compare: append(slices.Clip(compares), request.EpochBelow(limit)),
		Success: ops,
		Failure: []*pb.RequestOp{request.Get(format.KeyMove), request.Get(format.KeyFence)},
	}
	sending, cancel := context.WithTimeout(ctx, bulk.RequestTimeout)
	defer cancel()
	resp, err := w.guarded.Send(sending, req, w.record.Encode())
	switch {
	case err == nil:
		if w.compactor != nil && w.freeze == 0 {
			w.compactor.wrote(proto.Size(req), w.guarded.Revision())
		}
		return resp, nil
	case !bulk.Again.Retryable(err):
		return nil, err
	case resp == nil || request.Found(resp.Responses[0]).GetModRevision() != w.guarded.Revision():
		return nil, w.guarded.Settle(ctx)
	}
	w.guarded.Adopt(w.guarded.Revision()) // Another compare has failed.
	switch epoch, _, err := format.ParsePair(request.Found(resp.Responses[1]).GetValue()); {
	case err != nil || epoch < limit:
		return nil, wire.WithMember(w.Name, err)
	case w.freeze != 0:
		return nil, clock.ErrOvertaken
	}
	_, err = w.view.Clock.Sync(ctx)
	return nil, err
}

// commitTerse is commit with a record that lacks the hint and the progress, which
// makes the request smaller.
func (w *writer) commitTerse(ctx context.Context, compares []*pb.Compare, op *pb.RequestOp) (*pb.TxnResponse, error) {
	full := w.record
	w.record = format.MoveRecord{Version: full.Version, Run: full.Run, Nonce: full.Nonce, Sequence: full.Sequence}
	resp, err := w.commit(ctx, compares, []*pb.RequestOp{op})
	full.Sequence = w.record.Sequence
	w.record = full
	return resp, err
}

// persist commits operations that need no compares and are safe to repeat.
func (w *writer) persist(ctx context.Context, ops ...*pb.RequestOp) error {
	for retry := (syncutil.Backoff{}); ; {
		if resp, err := w.commit(ctx, nil, ops); resp != nil || err != nil {
			return err
		}
		if !retry.Wait(ctx) {
			return ctx.Err()
		}
	}
}

// persistAll is persist for any number of operations on records. Its last
// transaction also has up to two further ones. Without any, it sends nothing.
func (w *writer) persistAll(ctx context.Context, ops []*pb.RequestOp, last ...*pb.RequestOp) error {
	maxGroups, maxOps := w.nesting()
	for more := len(ops)+len(last) > 0; more; {
		n := min(maxGroups*maxOps, maxRecords, len(ops))
		var txn []*pb.RequestOp
		for group := range slices.Chunk(ops[:n], maxOps) {
			txn = append(txn, request.Txn(&pb.TxnRequest{Success: group}))
		}
		ops, more = ops[n:], n < len(ops)
		if !more {
			txn = append(txn, last...)
		}
		if err := w.persist(ctx, txn...); err != nil {
			return err
		}
	}
	return nil
}
