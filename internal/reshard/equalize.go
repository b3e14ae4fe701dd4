package reshard

import (
	"bytes"
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// edit is what one key of a target needs.
type edit struct {
	pin   *pb.Compare // holds while the target's key is as it was read
	ops   []*pb.RequestOp
	bytes int  // of the key that it puts
	again bool // the key must be read again afterwards
}

// editOf returns the edit that makes a stray equal to the original, either of
// which may be nil. It has no operations if they are equal. ok is false if the
// stray has no header.
func editOf(key []byte, original *format.Header, version int64, value []byte, stray *mvccpb.KeyValue) (e edit, ok bool) {
	e.pin = request.ModIs(key, stray.GetModRevision())
	var has format.Header
	if stray != nil {
		var stored []byte
		var err error
		if has, stored, err = format.ParseHeader(stray.Value); err != nil {
			return e, false
		}
		same := has
		same.VersionBase = 0
		if original != nil && same == *original && stray.Version+has.VersionBase == version && bytes.Equal(stored, value) {
			return e, true
		}
	}
	// The version base cannot be negative, so the target's count must start
	// over if it has outrun that of a key that was deleted and created again.
	e.again = original != nil && stray.GetVersion() >= version
	var lease int64
	switch {
	case original != nil && !e.again:
		h := *original
		h.VersionBase, lease = version-stray.GetVersion()-1, h.Lease
		e.ops, e.bytes = append(e.ops, request.Put(&pb.PutRequest{Key: key, Value: h.Value(value)})), len(key)+len(value)
	case stray != nil:
		e.ops = append(e.ops, request.Delete(&pb.DeleteRangeRequest{Key: key}))
	}
	if lease != 0 {
		e.ops = append(e.ops, request.Put(&pb.PutRequest{Key: format.AttachedKey(lease, key)}))
	}
	if has.Lease != 0 && has.Lease != lease {
		e.ops = append(e.ops, request.Delete(&pb.DeleteRangeRequest{Key: format.AttachedKey(has.Lease, key)}))
	}
	return e, true
}

// edits reads keys on their source and then on w's member, and returns the edits
// that are needed. Without a source, the keys count as absent there. read is the
// size of the larger side.
func (w *writer) edits(ctx context.Context, source *Member, keys [][]byte) (edits []edit, read int, err error) {
	if err := w.ready(ctx); err != nil {
		return nil, 0, err
	}
	originals := make([]*mvccpb.KeyValue, len(keys))
	if source != nil {
		if originals, err = source.get(ctx, keys, false); err != nil {
			return nil, 0, err
		}
	}
	strays, err := w.get(ctx, keys, false)
	if err != nil {
		return nil, 0, err
	}
	for i, key := range keys {
		read += max(size(originals[i]), size(strays[i]))
		var (
			original *format.Header
			version  int64
			value    []byte
		)
		if kv := originals[i]; kv != nil {
			h, user, err := format.ParseHeader(kv.Value)
			if err != nil {
				return nil, 0, &member.ForeignKeyError{Member: source.Name, Key: key}
			}
			version, h.VersionBase = kv.Version+h.VersionBase, 0
			original, value = &h, user
		}
		e, ok := editOf(key, original, version, value, strays[i])
		if !ok {
			return nil, 0, &member.ForeignKeyError{Member: w.Name, Key: key}
		}
		if len(e.ops) > 0 {
			edits = append(edits, e)
		}
	}
	return edits, read, nil
}

// apply commits edits in as few transactions as fit. It returns the keys that
// must be read again, and the bytes that it has put.
func (w *writer) apply(ctx context.Context, edits []edit) (again [][]byte, written int, err error) {
	for limit := len(edits); len(edits) > 0; {
		compares := []*pb.Compare{unlocked()}
		var ops []*pb.RequestOp
		n, bytes := 0, 0
		for ; n < min(limit, len(edits)) && len(ops)+len(edits[n].ops) <= w.MaxTxnOps-writerOps && (n == 0 || bytes+edits[n].bytes <= chunkBytes); n++ {
			compares, ops, bytes = append(compares, edits[n].pin), append(ops, edits[n].ops...), bytes+edits[n].bytes
		}
		ok, err := w.commit(ctx, compares, ops)
		if tooLarge(err) && n > 1 {
			limit = n / 2
			continue
		}
		if tooLarge(err) {
			edits[0].again = true
			ok, err = w.applyLarge(ctx, edits[0])
		}
		if err != nil {
			return nil, written, err
		}
		for _, e := range edits[:n] {
			if !ok || e.again {
				again = append(again, e.pin.Key)
			}
		}
		if edits = edits[n:]; ok {
			written += bytes
		}
	}
	return again, written, nil
}

// unlocked keeps a range delete that is under way from hitting a later copy.
func unlocked() *pb.Compare { return request.ValueIs([]byte(format.KeyLock), nil) }

// applyLarge commits an edit in a request that is smaller than the one which wrote
// the original. It leaves out the pin, so the caller must read the key again: if a
// range delete has removed the stray meanwhile, the copy has a wrong version.
func (w *writer) applyLarge(ctx context.Context, e edit) (bool, error) {
	ok, err := w.commitTerse(ctx, []*pb.Compare{unlocked()}, e.ops)
	if tooLarge(err) {
		err = fmt.Errorf("%w: the key %.100q has %d bytes with its value: raise the member's --max-request-bytes and the client's limit, or abort the move", err, e.pin.Key, e.bytes)
	}
	return ok, err
}

// equalize makes strays on w's member equal to the keys that their source has at
// some time during the call. Without a source, it deletes them. After each chunk
// it calls done with the keys and bytes that it has compared.
func (m *Mover) equalize(ctx context.Context, source *Member, w *writer, keys [][]byte, done func(ctx context.Context, a Amount) error) error {
	w.chunks.bytes = m.pace.chunk()
	for len(keys) > 0 {
		var chunk [][]byte
		chunk, keys = w.chunks.take(keys)
		compared := Amount{Keys: int64(len(chunk))}
		for try, retry := 0, (syncutil.Backoff{}); len(chunk) > 0; try++ {
			if try > 1 && !retry.Wait(ctx) {
				return ctx.Err()
			}
			edits, read, err := w.edits(ctx, source, chunk)
			if err != nil {
				return err
			}
			if try == 0 {
				w.chunks.observe(len(chunk), read)
				compared.Bytes = int64(read)
			}
			var written int
			chunk, written, err = w.apply(ctx, edits)
			m.progress.wrote(written)
			if m.OnWritten(written); err != nil {
				return err
			}
		}
		if err := done(ctx, compared); err != nil {
			return err
		}
	}
	return nil
}

// paced is the callback of equalize for a pass over all keys.
func (m *Mover) paced(w *writer) func(context.Context, Amount) error {
	return func(ctx context.Context, a Amount) error {
		w.note(m.progress.add(a.Keys))
		return m.pace.wait(ctx, a.Bytes)
	}
}

// unpaced is the callback of equalize for keys that callers have changed. A limit
// on those could keep a move from ever catching up.
func unpaced(context.Context, Amount) error { return nil }
