package reshard

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// maxRecords limits the operations on records in one transaction.
const maxRecords = 1024

// writer sends a mover's transactions to one member, one at a time. It is not
// safe for concurrent use.
type writer struct {
	*Member
	view   *View
	record format.MoveRecord // for the next transaction, except for its sequence
	// stored is the member's record, or nil if a transaction may still be on its
	// way there. storedAt is its mod revision.
	stored   []byte
	storedAt int64
	// freeze is the epoch of the mover's own freeze while it lasts, or else 0.
	freeze int64
	chunks chunker

	compactor *compactor // nil unless the member is joining and keys are copied again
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
		return ws[i].settle(ctx, true)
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

// settle advances the member's record, so that no earlier transaction can commit.
// Unless takeOver is set, the record must be this mover's.
func (w *writer) settle(ctx context.Context, takeOver bool) error {
	for retry := (syncutil.Backoff{}); ; {
		found, unchanged, exists, err := w.readRecord(ctx)
		switch order := found.Compare(w.record); {
		case err != nil:
			return err
		case order > 0:
			return ErrTakenOver
		case !takeOver && (!exists || order < 0):
			return fmt.Errorf("metaetcd: member %s has lost data during the move: start the move again to copy it anew",
				w.Name)
		}
		w.record.Sequence = max(w.record.Sequence, found.Sequence)
		if resp, err := w.send(ctx, unchanged, nil); resp.GetSucceeded() || err != nil && !wire.IsTransient(err) {
			return err
		}
		if !retry.Wait(ctx) {
			return ctx.Err()
		}
	}
}

// note puts the mover's progress into the next record.
func (w *writer) note(p Progress) {
	w.record.Phase, w.record.Keys, w.record.TotalKeys = string(p.Phase), p.Keys, p.TotalKeys
}

// ready makes sure that no earlier transaction can still commit. Call it before
// reading what a transaction is to depend on.
func (w *writer) ready(ctx context.Context) error {
	if w.stored != nil {
		return nil
	}
	return w.settle(ctx, false)
}

// send sends operations together with the next record.
func (w *writer) send(ctx context.Context, compares []*pb.Compare, ops []*pb.RequestOp) (*pb.TxnResponse, error) {
	w.record.Sequence++
	next, before := w.record.Encode(), w.stored
	w.stored = nil
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	resp, err := w.KV.Txn(ctx, &pb.TxnRequest{
		Compare: compares,
		Success: append(slices.Clip(ops), request.Put(&pb.PutRequest{Key: []byte(format.KeyMove), Value: next})),
		Failure: []*pb.RequestOp{
			request.Range(&pb.RangeRequest{Key: []byte(format.KeyMove)}),
			request.Range(&pb.RangeRequest{Key: []byte(format.KeyFence)}),
		},
	})
	switch {
	case err != nil:
		if tooLarge(err) { // It was rejected, because no response here is large.
			w.stored = before
		}
		return nil, wire.WithMember(w.Name, err)
	case resp.Succeeded:
		w.stored, w.storedAt = next, resp.Header.GetRevision()
	case bytes.Equal(valueAt(resp, 0), before):
		w.stored = before
	}
	return resp, nil
}

func valueAt(resp *pb.TxnResponse, i int) []byte {
	for _, kv := range resp.Responses[i].GetResponseRange().GetKvs() {
		return kv.Value
	}
	return nil
}

// commit applies operations if the compares hold, no other mover has taken over,
// and no freeze but the mover's own has begun. If it returns neither a response
// nor an error, they may have been applied or not, but will not be later: the
// caller must read again.
func (w *writer) commit(ctx context.Context, compares []*pb.Compare, ops []*pb.RequestOp) (*pb.TxnResponse, error) {
	if w.stored == nil { // The caller's reads may predate a late transaction.
		return nil, w.settle(ctx, false)
	}
	limit := format.FreezeEpoch(w.view.Clock.Epoch())
	if w.freeze != 0 {
		limit = w.freeze + 1
	}
	compares = append(slices.Clip(compares), request.ModIs([]byte(format.KeyMove), w.storedAt),
		request.EpochBelow(limit))
	resp, err := w.send(ctx, compares, ops)
	switch {
	case err != nil && !wire.IsTransient(err):
		return nil, err
	case w.stored == nil:
		return nil, w.settle(ctx, false)
	case resp.Succeeded:
		if w.compactor != nil && w.freeze == 0 {
			w.compactor.wrote(proto.Size(&pb.TxnRequest{Success: ops})+len(w.stored), w.storedAt)
		}
		return resp, nil
	}
	switch epoch, _, err := format.ParsePair(valueAt(resp, 1)); {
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

// tooLarge reports whether a request or its response exceeded a size limit.
func tooLarge(err error) bool {
	return errors.Is(err, rpctypes.ErrGRPCRequestTooLarge) ||
		status.Code(err) == codes.ResourceExhausted && !wire.IsFull(err) && !wire.IsTransient(err)
}
