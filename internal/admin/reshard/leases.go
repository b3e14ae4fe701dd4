package reshard

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// At the switch, every target needs a record of each lease that a source has: dead
// if any is. A reaper looks for keys only where it finds a record.
//
// Before the freeze, the mover writes records only to joining members, which no
// process uses yet. On a member that is in use, a record that arrived late could
// revive its lease.

const (
	// maxDeferred is how many leases may have records that are left to the freeze.
	// Grants and reaps in progress account for some.
	maxDeferred = 256
	// maxCompletions limits the concurrent calls of View.CompleteLease.
	maxCompletions = 256
)

// errLeasesDiffer postpones a switch until an old grant is removed. Its keys could
// otherwise move to a member that has the new one.
var errLeasesDiffer = errors.New("two members have different grants of one lease")

// leaseRecords reads the records of leases. An element is zero if there is none.
func (m *Member) leaseRecords(ctx context.Context, ids []int64) ([]format.LeaseRecord, error) {
	kvs, err := m.get(ctx, leaseKeys(ids), false)
	if err != nil {
		return nil, err
	}
	records := make([]format.LeaseRecord, len(ids))
	for i, kv := range kvs {
		if kv == nil {
			continue
		}
		if records[i], err = format.ParseLease(kv.Value); err != nil {
			return nil, wire.WithMember(m.Name, err)
		}
	}
	return records, nil
}

func leaseKeys(ids []int64) [][]byte {
	keys := make([][]byte, len(ids))
	for i, id := range ids {
		keys[i] = format.LeaseKey(id)
	}
	return keys
}

// leasesIn returns the leases that a range of records or of entries names.
func (m *Member) leasesIn(ctx context.Context, key, end []byte) (ids []int64, err error) {
	err = m.etcd().Scan(ctx, key, end, true, func(page *pb.RangeResponse) error {
		for _, kv := range page.Kvs {
			if id := format.LeaseOf(kv.Key); len(ids) == 0 || ids[len(ids)-1] != id {
				ids = append(ids, id)
			}
		}
		return nil
	})
	return ids, err
}

// copyAllLeases compares the records of every lease that any member has. The
// follower reports those that change afterwards.
func (mv *move) copyAllLeases(ctx context.Context) error {
	if err := mv.ready(ctx); err != nil { // A late record could follow the scan.
		return err
	}
	key, end := format.LeaseRange()
	var all []int64
	for _, m := range mv.members {
		ids, err := m.leasesIn(ctx, key, end)
		if err != nil {
			return err
		}
		all = append(all, ids...)
	}
	slices.Sort(all)
	for ids := range slices.Chunk(slices.Compact(all), bulk.ScanPage) {
		mv.follower.putBack(changes{leases: ids})
		if err := mv.keepUp(ctx); err != nil {
			return err
		}
	}
	return nil
}

// leaseEdits returns the operations that give the targets their records of some
// leases, by name. Outside the freeze, it leaves the records of members that are in
// use to a later call.
func (mv *move) leaseEdits(ctx context.Context, ids []int64) (map[string][]*pb.RequestOp, error) {
	var mu sync.Mutex
	has, members := map[string][]format.LeaseRecord{}, slices.Collect(maps.Values(mv.members))
	err := syncutil.FanOut(ctx, len(members), func(ctx context.Context, i int) error {
		records, err := members[i].leaseRecords(ctx, ids)
		mu.Lock()
		defer mu.Unlock()
		has[members[i].Name] = records
		return err
	})
	if err != nil {
		return nil, err
	}
	ops, conflicts := map[string][]*pb.RequestOp{}, false
	var deferred []int64
	for i, id := range ids {
		var want format.LeaseRecord
		conflict := false
		for _, source := range mv.sources {
			if rec := has[source.Name][i]; rec != (format.LeaseRecord{}) {
				conflict = conflict || want.Grant != 0 && want.Grant != rec.Grant
				rec.Dead = rec.Dead || want.Dead
				want = rec
			}
		}
		later := conflict
		for _, w := range mv.targets {
			switch {
			case has[w.Name][i] == want:
			case w.freeze == 0 && !w.joining():
				later = true
			default:
				ops[w.Name] = append(ops[w.Name], setLease(id, want))
			}
		}
		conflicts = conflicts || conflict
		if later {
			deferred = append(deferred, id)
		}
	}
	mv.follower.putBack(changes{leases: deferred})
	switch {
	case conflicts && mv.targets[0].freeze != 0:
		return nil, errLeasesDiffer
	case conflicts || len(deferred) > maxDeferred:
		return ops, mv.completeLeases(ctx, deferred)
	}
	return ops, nil
}

// setLease puts a lease's record, or deletes it if rec is zero.
func setLease(id int64, rec format.LeaseRecord) *pb.RequestOp {
	if rec == (format.LeaseRecord{}) {
		return request.Delete(&pb.DeleteRangeRequest{Key: format.LeaseKey(id)})
	}
	return request.Put(&pb.PutRequest{Key: format.LeaseKey(id), Value: rec.Encode()})
}

// completeLeases has the host make the sources' records of some leases agree. A
// member that was unavailable during their grants may lack any number.
func (mv *move) completeLeases(ctx context.Context, ids []int64) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(maxCompletions)
	for _, id := range ids {
		g.Go(func() error { return mv.view.CompleteLease(ctx, id) })
	}
	return g.Wait()
}

// dropDanglingEntries deletes a member's entries of leases that have no record
// there, which no reaper would find. A copy that arrives after its lease has ended
// brings such an entry, and a range delete removes the copy without it.
func (w *writer) dropDanglingEntries(ctx context.Context) error {
	key, end := format.AllAttachedRange()
	ids, err := w.leasesIn(ctx, key, end)
	if err != nil {
		return err
	}
	records, err := w.get(ctx, leaseKeys(ids), true)
	if err != nil {
		return err
	}
	var ops []*pb.RequestOp
	for i, id := range ids {
		if records[i] != nil {
			continue
		}
		key, end := format.AttachedRange(id)
		ops = append(ops, request.Txn(&pb.TxnRequest{
			Compare: []*pb.Compare{request.Absent(format.LeaseKey(id), nil)},
			Success: []*pb.RequestOp{request.Delete(&pb.DeleteRangeRequest{Key: key, RangeEnd: end})},
		}))
	}
	return w.persistAll(ctx, ops)
}
