package write

import (
	"bytes"
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/lease"
)

// setLeaseRecords stores in run.Records, for each lease that run uses, the cached mod revision of
// the lease's record on the member. The write commits only if those records are unchanged.
// setLeaseRecords returns false if a lease has ended or is unknown.
func (t *transaction) setLeaseRecords(run *translate.Run) bool {
	for _, id := range run.Leases() {
		mod, ok := t.liveLease(id)
		if !ok {
			return false
		}
		if run.Records == nil {
			run.Records = map[int64]int64{}
		}
		run.Records[id] = mod
	}
	return true
}

// liveLease returns the mod revision of a lease's record on the transaction's
// member. It returns false if the lease is dead or unknown.
func (t *transaction) liveLease(id int64) (mod int64, ok bool) {
	return t.writer.cfg.Leases.Cache().Confirmed(t.member.Index, id)
}

// leasesLive reports whether all leases that the transaction names are known to
// be live.
func (t *transaction) leasesLive() bool {
	for _, id := range t.plan.Leases {
		if _, ok := t.liveLease(id); !ok {
			return false
		}
	}
	return true
}

// readLeases loads into the cache the member's records of the leases that the transaction needs,
// unless they are cached and the last attempt was not stale. It covers the leases that the
// transaction names, and those that its puts with IgnoreLease kept in the last evaluation.
func (t *transaction) readLeases(ctx context.Context) error {
	ids := t.plan.Leases
	if t.run != nil {
		ids = append(slices.Clip(ids), t.run.Kept...)
	}
	for _, id := range ids {
		if err := t.writer.cfg.Leases.Prepare(ctx, t.member.Index, id, t.stale); err != nil {
			return err
		}
	}
	return nil
}

const (
	// maxReapKeys and maxReapBytes limit the number and the total size of the keys of an ended
	// lease that one transaction deletes. The keys of a larger lease are deleted in several
	// transactions. A low --max-txn-ops limits the keys further: each needs two operations, plus a
	// few for the request.
	maxReapKeys  = 4096
	maxReapBytes = 512 << 10
)

// DeleteAttached deletes the given keys of a lease, skipping any that was put
// or deleted since it was seen. It returns the revision of its last
// transaction, or 0 if that one deleted nothing.
func (w *Writer) DeleteAttached(ctx context.Context, keys []lease.Attached) (int64, error) {
	var last int64
	// Delete the keys in key order, as etcd does.
	keys = slices.SortedFunc(slices.Values(keys), func(a, b lease.Attached) int { return bytes.Compare(a.Key, b.Key) })
	maxKeys := min(maxReapKeys, translate.Capacity(w.cfg.MaxTxnOps)/3)
	for len(keys) > 0 {
		req := &pb.TxnRequest{}
		for size := 0; len(keys) > 0 && len(req.Success) < maxKeys && size < maxReapBytes; keys = keys[1:] {
			req.Success = append(req.Success, deleteIfAt(keys[0].Key, keys[0].Rev))
			size += 2 * len(keys[0].Key) // The key appears twice: in its own delete, and in its lease entry.
		}
		resp, err := w.Do(ctx, req)
		if err != nil {
			return 0, err
		}
		deleted := countDeleted(resp)
		w.cfg.OnReapedKeys(deleted)
		last = 0
		if deleted > 0 {
			last = resp.Header.Revision
		}
	}
	// Wait until all members have applied the deletes. The next step of reaping the lease
	// would fail on a member that still has the keys' entries, and the caller would have to
	// start over.
	w.cfg.Cross.AwaitApplied(ctx, last)
	return last, nil
}

// countDeleted returns the number of keys that the nested transactions in resp
// deleted.
func countDeleted(resp *pb.TxnResponse) (n int64) {
	for _, r := range resp.Responses {
		for _, d := range r.GetResponseTxn().GetResponses() {
			n += d.GetResponseDeleteRange().GetDeleted()
		}
	}
	return n
}

// deleteIfAt returns an operation that deletes key if it was last modified at
// rev.
func deleteIfAt(key []byte, rev int64) *pb.RequestOp {
	return request.Txn(&pb.TxnRequest{
		Compare: []*pb.Compare{request.ModIs(key, rev)},
		Success: []*pb.RequestOp{request.Delete(&pb.DeleteRangeRequest{Key: key})},
	})
}
