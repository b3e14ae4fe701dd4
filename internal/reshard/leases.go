package reshard

import (
	"context"
	"errors"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/cluster/request"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// errLeasesDiffer postpones a switch until the reapers have removed an old grant.
// Its keys could otherwise move to a member that has the new one.
var errLeasesDiffer = errors.New("two members have different grants of one lease")

// leaseRecords holds a member's lease records by ID.
type leaseRecords map[int64]format.LeaseRecord

func (m *Member) leases(ctx context.Context) (leaseRecords, error) {
	key, end := format.LeaseRange()
	resp, err := m.read(ctx, &pb.RangeRequest{Key: key, RangeEnd: end})
	if err != nil {
		return nil, err
	}
	records := leaseRecords{}
	for _, kv := range resp.Kvs {
		if records[format.LeaseOf(kv.Key)], err = format.ParseLease(kv.Value); err != nil {
			return nil, wire.WithMember(m.Name, err)
		}
	}
	return records, nil
}

// copyLeases gives targets a record of every lease that a source has: dead if any
// is. A reaper looks for keys only where it finds a record.
//
// Before the freeze it writes only to joining members, which no process uses yet,
// so that less is left to do. A record that arrived late elsewhere could revive
// its lease.
func (mv *move) copyLeases(ctx context.Context, frozen bool) error {
	if err := mv.eachTarget(ctx, func(ctx context.Context, w *writer) error { return w.ready(ctx) }); err != nil {
		return err
	}
	var mu sync.Mutex
	has, names := map[string]leaseRecords{}, append(mv.view.Layout().Names(), mv.view.Joining()...)
	err := syncutil.FanOut(ctx, len(names), func(ctx context.Context, i int) error {
		records, err := mv.members[names[i]].leases(ctx)
		mu.Lock()
		defer mu.Unlock()
		has[names[i]] = records
		return err
	})
	if err != nil {
		return err
	}
	want := leaseRecords{}
	for _, source := range mv.sources {
		for id, rec := range has[source.Name] {
			other, ok := want[id]
			if ok && other.Grant != rec.Grant && frozen {
				return errLeasesDiffer
			}
			rec.Dead = rec.Dead || other.Dead
			want[id] = rec
		}
	}
	return mv.eachTarget(ctx, func(ctx context.Context, w *writer) error {
		if !frozen && mv.view.Layout().Number(w.Name) != 0 {
			return nil
		}
		return w.persistAll(ctx, leaseEdits(has[w.Name], want))
	})
}

// leaseEdits returns the operations that turn a member's records into others.
func leaseEdits(has, want leaseRecords) (ops []*pb.RequestOp) {
	for id, rec := range want {
		if has[id] != rec {
			ops = append(ops, request.Put(&pb.PutRequest{Key: format.LeaseKey(id), Value: rec.Encode()}))
		}
	}
	for id := range has {
		if _, ok := want[id]; !ok {
			ops = append(ops, request.Delete(&pb.DeleteRangeRequest{Key: format.LeaseKey(id)}))
		}
	}
	return ops
}
