package replace

import (
	"context"
	"errors"
	"fmt"
	"maps"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/lease"
)

// furnish gives the targets all that a member has, except for a topology record
// and the users. The survivors keep serving meanwhile.
func (r *Replacement) furnish(ctx context.Context) error {
	// Read after the claims, the topology can change only once more: the version
	// after the next would need a clock, and so the targets.
	v, err := r.awaitSurvey(ctx)
	if err != nil {
		return err
	}
	if !v.base.Layout().SameAs(r.Topology.Layout()) {
		return ErrChanged
	}
	r.intent.Placement = r.placementIn(v)
	r.intent.Floor = max(r.intent.Floor, v.highest())
	survivors, kept := map[string]pb.KVClient{}, map[string]pb.KVClient{}
	for _, m := range v.members {
		if r.targets[m.Name] == nil {
			survivors[m.Name] = m.KV
		} else if r.cfg.asIs(m.Name) {
			kept[m.Name] = m.KV
		}
	}
	leases, err := lease.TakeCensus(ctx, r.coordinator, survivors)
	if err != nil {
		return err
	}
	limit := v.limit()
	writers := map[int]*bulk.Writer{} // of the targets
	for i, name := range r.Names {
		if r.targets[name] == nil {
			continue
		}
		w := r.writer(i)
		writers[i] = w
		if err := w.Settle(ctx); err != nil {
			return err
		}
		if r.cfg.asIs(name) {
			err = r.clean(ctx, w, v.base, limit)
		} else {
			err = dropHistory(ctx, w)
		}
		if err == nil {
			err = r.writeRecords(ctx, w, r.Ring.SlotsOf(i), limit)
		}
		if err != nil {
			return err
		}
	}
	// A lease may live only in the records of a target that keeps its data. Those can be
	// read now that writeRecords has deleted the invalid ones.
	keptLeases, err := lease.TakeCensus(ctx, r.coordinator, kept)
	if err != nil {
		return err
	}
	for i, w := range writers {
		if err := r.writeLeases(ctx, w, leases, keptLeases, v.States[i].ClaimRev); err != nil {
			return err
		}
	}
	return nil
}

// dropHistory compacts what an etcd has held before. An etcd user that may not
// compact can still replace a member, because no reader looks below the cut.
func dropHistory(ctx context.Context, w *bulk.Writer) error {
	err := bulk.Persist.Do(ctx, func(ctx context.Context) error {
		_, err := w.KV.Compact(ctx, &pb.CompactionRequest{Revision: w.Revision()})
		return err
	})
	if errors.Is(err, rpctypes.ErrGRPCCompacted) || errors.Is(err, rpctypes.ErrGRPCPermissionDenied) {
		return nil
	}
	return wire.WithMember(w.Name, err)
}

// writeRecords creates the records that a target lacks. It resets or deletes those
// that metaetcd cannot have written.
func (r *Replacement) writeRecords(ctx context.Context, w *bulk.Writer, slots []int, limit int64) error {
	needed := topology.InitialRecords(slots)
	var invalid, missing []*pb.RequestOp
	err := w.Scan(ctx, anyKey, []byte(format.FirstUserKey), false, func(page *pb.RangeResponse) error {
		for _, kv := range page.Kvs {
			if isValid(kv, limit) {
				delete(needed, string(kv.Key))
			} else {
				invalid = append(invalid, unlessChanged(kv, remove(kv.Key, nil)))
			}
		}
		return nil
	})
	if err == nil {
		err = w.Apply(ctx, invalid)
	}
	if err != nil {
		return err
	}
	for key, value := range needed {
		missing = append(missing, request.Create(&pb.PutRequest{Key: []byte(key), Value: value}))
	}
	return w.Apply(ctx, missing)
}

// writeLeases gives a target a record of every live lease, and of every lease that its
// keys name. Its records from after the revision claimed may be newer than the census.
//
// leases is the census of the survivors, and kept is the census of the targets that keep their data.
// Their data may be old, so kept only adds the leases that the survivors do not know, and
// never ends a lease that the target has a record of.
func (r *Replacement) writeLeases(ctx context.Context, w *bulk.Writer, leases, kept lease.Census, claimed int64) error {
	var ops []*pb.RequestOp
	has := map[int64]bool{}
	key, end := format.LeaseRange()
	err := w.Scan(ctx, key, end, false, func(page *pb.RangeResponse) error {
		for _, kv := range page.Kvs {
			own, err := format.ParseLease(kv.Value)
			if err != nil {
				return wire.WithMember(w.Name, err)
			}
			id := format.LeaseOf(kv.Key)
			has[id] = true
			if !own.Dead && kv.ModRevision < claimed && leases.Ended(id, own.Grant) {
				own.Dead = true
				ops = append(ops, unlessChanged(kv, request.Set(string(kv.Key), own.Encode())))
				r.report.EndedLeases++
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	all := maps.Clone(kept)
	maps.Copy(all, leases)
	create := func(id int64) {
		rec := all.RecordOf(id)
		ops = append(ops, request.Create(&pb.PutRequest{Key: format.LeaseKey(id), Value: rec.Encode()}))
		has[id] = true
		if rec.Dead {
			r.report.EndedLeases++
		}
	}
	key, end = format.AllAttachedRange()
	err = w.Scan(ctx, key, end, false, func(page *pb.RangeResponse) error {
		for _, kv := range page.Kvs {
			if id := format.LeaseOf(kv.Key); !has[id] {
				create(id)
			}
		}
		return nil
	})
	if err != nil {
		return err
	}
	for id, known := range all {
		if !has[id] && !known.Dead {
			create(id)
		}
	}
	return w.Apply(ctx, ops)
}

// isValid reports whether metaetcd can have written a record. No revision in it
// may exceed limit.
func isValid(kv *mvccpb.KeyValue, limit int64) bool {
	isNumber := func() bool {
		n, err := format.ParseNumber(kv.Value)
		return err == nil && n <= limit && len(kv.Value) == len(format.Number(0))
	}
	isLock := func() bool {
		_, held, _ := format.ParseHolder(kv.Value)
		return held
	}
	var err error
	switch format.KindOf(kv.Key) {
	case format.KindUnknown:
		return false
	case format.KindCompacted:
		return isNumber()
	case format.KindSlot:
		return isNumber() || isLock()
	case format.KindLock:
		return len(kv.Value) == 0 || isLock()
	case format.KindFence:
		_, _, err = format.ParsePair(kv.Value)
	case format.KindClock:
		_, err = format.ParseClock(kv.Value)
	case format.KindManifest, format.KindNested:
		_, err = format.DecodeManifest(kv.Value)
	case format.KindLease:
		_, err = format.ParseLease(kv.Value)
	case format.KindMove:
		_, err = format.ParseMove(kv.Value)
	case format.KindTxn:
		if _, err = format.TxnOf(kv.Key); err == nil {
			_, err = format.ParseDecision(kv.Value)
		}
	default: // The cut writes the users anew, and the other kinds have no value to check.
	}
	return err == nil
}

// placementIn identifies which keys the targets may hold.
func (s *surveyor) placementIn(v *view) string {
	describe := func(l format.Layout) string { return fmt.Sprintf("%s %q", l.Digest(), l.Names()) }
	placement := describe(v.base.Layout())
	for i, m := range v.members {
		claim, other := v.States[i].Claim, v.base.State().Other
		if s.targets[m.Name] != nil && claim != nil && claim.Replaces.AsIs && other != nil {
			return placement + " and " + describe(*other) // for its strays
		}
	}
	return placement
}
