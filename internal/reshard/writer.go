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

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// writerOps is how much of a member's max-txn-ops a writer uses itself, with one
// compare for the member's lock.
const writerOps = 3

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
}

// claim takes over the members from earlier movers, whose transactions are
// rejected from then on. It returns writers in the order of names, and the record
// of this version that has come furthest.
func claim(ctx context.Context, v *View, members map[string]*Member, names []string) (ws []*writer, furthest format.MoveRecord, err error) {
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
func (w *writer) readRecord(ctx context.Context) (found format.MoveRecord, unchanged []*pb.Compare, exists bool, err error) {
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
		return found, nil, false, &topology.Error{Kind: topology.ErrSwappedMember, Member: w.Name, Want: w.Name, Got: t.Member}
	case t.Version() > w.view.Version():
		return found, nil, false, clock.ErrSuperseded
	case kvs[0] != nil:
		found, err = format.ParseMove(kvs[0].Value)
	}
	unchanged = []*pb.Compare{request.ModIs(keys[0], kvs[0].GetModRevision()), request.ModIs(keys[1], kvs[1].ModRevision)}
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
			return fmt.Errorf("metaetcd: member %s has lost data during the move: start the move again to copy it anew", w.Name)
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
		Failure: []*pb.RequestOp{request.Range(&pb.RangeRequest{Key: []byte(format.KeyMove)}), request.Range(&pb.RangeRequest{Key: []byte(format.KeyFence)})},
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
// and no freeze but the mover's own has begun. If it returns neither true nor an
// error, they may have been applied or not, but will not be later: the caller
// must read again.
func (w *writer) commit(ctx context.Context, compares []*pb.Compare, ops []*pb.RequestOp) (bool, error) {
	if w.stored == nil { // The caller's reads may predate a late transaction.
		return false, w.settle(ctx, false)
	}
	limit := format.FreezeEpoch(w.view.Clock.Epoch())
	if w.freeze != 0 {
		limit = w.freeze + 1
	}
	resp, err := w.send(ctx, append(slices.Clip(compares), request.ModIs([]byte(format.KeyMove), w.storedAt), request.EpochBelow(limit)), ops)
	switch {
	case err != nil && !wire.IsTransient(err):
		return false, err
	case w.stored == nil:
		return false, w.settle(ctx, false)
	case resp.Succeeded:
		return true, nil
	}
	switch epoch, _, err := format.ParsePair(valueAt(resp, 1)); {
	case err != nil || epoch < limit:
		return false, wire.WithMember(w.Name, err)
	case w.freeze != 0:
		return false, clock.ErrOvertaken
	}
	_, err = w.view.Clock.Sync(ctx)
	return false, err
}

// commitTerse is commit with a record that lacks the hint and the progress, which
// makes the request smaller.
func (w *writer) commitTerse(ctx context.Context, compares []*pb.Compare, ops []*pb.RequestOp) (bool, error) {
	full := w.record
	w.record = format.MoveRecord{Version: full.Version, Run: full.Run, Nonce: full.Nonce, Sequence: full.Sequence}
	ok, err := w.commit(ctx, compares, ops)
	full.Sequence = w.record.Sequence
	w.record = full
	return ok, err
}

// persist commits operations that need no compares and are safe to repeat.
func (w *writer) persist(ctx context.Context, ops ...*pb.RequestOp) error {
	for retry := (syncutil.Backoff{}); ; {
		if ok, err := w.commit(ctx, nil, ops); ok || err != nil {
			return err
		}
		if !retry.Wait(ctx) {
			return ctx.Err()
		}
	}
}

// persistAll is persist for any number of operations.
func (w *writer) persistAll(ctx context.Context, ops []*pb.RequestOp) error {
	for some := range slices.Chunk(ops, w.MaxTxnOps-writerOps) {
		if err := w.persist(ctx, some...); err != nil {
			return err
		}
	}
	return nil
}

// tooLarge reports whether a request or its response exceeded a size limit.
func tooLarge(err error) bool {
	return errors.Is(err, rpctypes.ErrGRPCRequestTooLarge) || status.Code(err) == codes.ResourceExhausted && !wire.IsFull(err) && !wire.IsTransient(err)
}
