package write

import (
	"context"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A member stores a lease entry for each key that is attached to a lease. A range delete does
// not know which keys it deletes, so it leaves their entries behind. Only the deleted values
// name the leases, and values may be too large to fetch. So the process sweeps instead: it
// lists all entries of the member, and drops those whose keys are in the deleted ranges.
//
// A sweep only frees space. A stale entry is removed at the latest when its lease ends, and no
// version of metaetcd trusts an entry without reading its key. Lessor.Drop removes an entry
// only if its key is absent, so a key that any process has attached again keeps its entry.

const (
	// entriesPerKey is how many lease entries a sweep may list for each deleted key. With 32,000
	// entries on a member, a sweep waits until 1,000 keys have been deleted. So the cost of sweeps
	// is proportional to the deletes, and a process leaves at most 1 entry in 32 stale.
	entriesPerKey = 32
	// sweepPage limits the entries in one response.
	sweepPage = 5000
)

// rangeDeletes holds the ranges that some deletes have covered, and how many keys they removed.
type rangeDeletes struct {
	ranges []keyspace.Range
	keys   int64 // keys counts the keys that the range deletes have removed.
}

// collect adds the range deletes of a transaction that have deleted keys.
func (d *rangeDeletes) collect(req *pb.TxnRequest, resp *pb.TxnResponse) {
	ops := req.GetFailure()
	if resp.GetSucceeded() {
		ops = req.GetSuccess()
	}
	for i, r := range resp.GetResponses() {
		d.collect(ops[i].GetRequestTxn(), r.GetResponseTxn())
		del := ops[i].GetRequestDeleteRange()
		if n := r.GetResponseDeleteRange().GetDeleted(); n > 0 && len(del.RangeEnd) > 0 {
			d.ranges = append(d.ranges, keyspace.RangeOf(del.Key, del.RangeEnd))
			d.keys += n
		}
	}
}

// unswept holds the range deletes on one member whose lease entries have not been removed yet.
type unswept struct {
	mu      sync.Mutex
	deletes rangeDeletes
	entries int64 // entries is how many lease entries the member had when they were last counted.
}

// add records range deletes, and reports whether a sweep is due according to the last count of
// entries.
func (u *unswept) add(d rangeDeletes) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.deletes.ranges = append(u.deletes.ranges, d.ranges...)
	u.deletes.keys += d.keys
	return u.dueLocked()
}

// take records how many lease entries the member has. If enough keys have been deleted to justify
// a sweep of that many entries, it removes and returns the deleted ranges.
func (u *unswept) take(entries int64) (deleted keyspace.Set) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.entries = entries
	if u.dueLocked() {
		deleted = keyspace.SetOf(u.deletes.ranges...)
		u.deletes = rangeDeletes{}
	}
	return deleted
}

// dropped records that a sweep has dropped n entries.
func (u *unswept) dropped(n int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.entries -= int64(n)
}

func (u *unswept) dueLocked() bool { return u.deletes.keys*entriesPerKey >= u.entries }

// sweepAfter records the range deletes of a committed transaction. On each member where enough
// keys have been deleted, it removes their lease entries in the background (a sweep). A sweep must
// wait until the transaction has been applied on all members. That wait has a timeout, because
// every range delete would otherwise leave a goroutine behind while a member is unavailable.
func (w *Writer) sweepAfter(req *pb.TxnRequest, resp *pb.TxnResponse) {
	var d rangeDeletes
	d.collect(req, resp)
	if d.keys == 0 || w.cfg.Leases.Cache().Empty() {
		return
	}
	stamp := resp.Header.Revision
	w.cfg.Stopper.Spawn(func() {
		ctx := w.cfg.Stopper.Context()
		waiting, cancel := context.WithTimeout(ctx, w.cfg.Timeout)
		defer cancel()
		f, err := w.cfg.Feeds.Wait(waiting)
		if err != nil || f.Log.WaitClosed(waiting, stamp) != nil {
			return
		}
		err = syncutil.FanOutAll(len(w.cfg.Members), func(i int) error {
			onMember := func(r keyspace.Range) bool { return slices.Contains(w.cfg.Ring.MembersOf(r.Key, r.End), i) }
			if !slices.ContainsFunc(d.ranges, onMember) || !w.unswept[i].add(d) {
				return nil
			}
			return w.sweep(ctx, w.cfg.Members[i])
		})
		if err != nil && !w.cfg.Stopper.Stopped() {
			w.cfg.Logger.Debug("could not remove lease entries; they stay until their leases end", zap.Error(err))
		}
	})
}

// sweep counts a member's lease entries. If enough keys have been deleted for that count, it lists
// the entries, and removes those whose keys were in the deleted ranges.
func (w *Writer) sweep(ctx context.Context, m *member.Member) error {
	read := func(req *pb.RangeRequest) (*pb.RangeResponse, error) {
		ctx, cancel := context.WithTimeout(ctx, w.cfg.Timeout)
		defer cancel()
		resp, err := m.KV.Range(ctx, req)
		m.OnRequest(m.Index, "range", err)
		return resp, err
	}
	key, end := format.AllAttachedRange()
	all, err := read(&pb.RangeRequest{Key: key, RangeEnd: end, CountOnly: true})
	if err != nil {
		return err
	}
	deleted := w.unswept[m.Index].take(all.Count)
	if deleted.Empty() || all.Count == 0 {
		return nil
	}
	for page, err := range request.Pages(&pb.RangeRequest{Key: key, RangeEnd: end, KeysOnly: true, Limit: sweepPage}, read) {
		if err != nil {
			return err
		}
		var stale []lease.Entry
		for _, e := range page.Kvs {
			if format.KindOf(e.Key) == format.KindAttached && deleted.Contains(format.AttachedTo(e.Key)) {
				stale = append(stale, lease.Entry{Lease: format.LeaseOf(e.Key), Key: format.AttachedTo(e.Key)})
			}
		}
		if err := w.cfg.Leases.Drop(ctx, m.Index, stale); err != nil {
			return err
		}
		w.unswept[m.Index].dropped(len(stale))
	}
	return nil
}
