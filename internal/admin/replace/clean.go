package replace

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
)

// This file removes the keys that a target which is taken as it is must not keep.

// limit returns a revision above all that can have been in use.
func (v *view) limit() int64 { return v.highest() + format.CutGap }

// ownerIn returns a function that names a key's member in a layout.
func ownerIn(l format.Layout) (func(key []byte) string, error) {
	ring, err := topology.LayoutRing(l)
	if err != nil {
		return nil, err
	}
	names := ring.Names()
	return func(key []byte) string { return names[ring.MemberOf(key)] }, nil
}

// keeps returns a function that reports whether a member of t keeps a pair, and gives
// its stamp. The stamp is 0 if metaetcd did not write the pair. During a move the member
// keeps strays, which the switch may yet make its own.
func keeps(t format.TopologyRecord, name string, limit int64) (func(*mvccpb.KeyValue) (int64, bool), error) {
	layouts := []format.Layout{t.Layout()}
	if other := t.State().Other; other != nil {
		layouts = append(layouts, *other)
	}
	var owners []func([]byte) string
	for _, l := range layouts {
		owner, err := ownerIn(l)
		if err != nil {
			return nil, err
		}
		owners = append(owners, owner)
	}
	return func(kv *mvccpb.KeyValue) (int64, bool) {
		h, _, err := format.ParseHeader(kv.Value)
		if err != nil || h.Stamp > limit {
			return 0, false
		}
		isOwner := func(owner func([]byte) string) bool { return owner(kv.Key) == name }
		return h.Stamp, slices.ContainsFunc(owners, isOwner)
	}, nil
}

// countDeletions sets r.Deletions. Unless Config.Force is set, it rejects a target with
// the only copies of keys that have moved to another target since its snapshot.
func (r *Replacement) countDeletions(ctx context.Context, v *view) (err error) {
	r.Deletions = map[string]int{}
	ownerThen := map[string]func([]byte) string{} // in the layout of each target's own data
	for i, e := range v.members {
		if own := v.States[i].Known(); own != nil && r.targets[e.Name] != nil && r.cfg.asIs(e.Name) {
			if ownerThen[e.Name], err = ownerIn(own.Layout()); err != nil {
				return err
			}
		}
	}
	owned := func(name string, key []byte) bool { return ownerThen[name] != nil && ownerThen[name](key) == name }
	for _, e := range v.members {
		if ownerThen[e.Name] == nil {
			continue
		}
		kept, err := keeps(v.base, e.Name, v.limit())
		if err != nil {
			return err
		}
		err = e.Scan(ctx, []byte(format.FirstUserKey), anyKey, false, func(page *pb.RangeResponse) error {
			for _, kv := range page.Kvs {
				stamp, ok := kept(kv)
				if !ok {
					r.Deletions[e.Name]++
				}
				now := r.Names[r.Ring.MemberOf(kv.Key)]
				if stamp != 0 && r.targets[now] != nil && owned(e.Name, kv.Key) && !owned(now, kv.Key) && !r.cfg.Force {
					return invalid(e.Name, "its data is older than a move, and keys such as %q belong to "+
						"member %s now, so they would be lost: load a backup, or accept that with --force. "+
						"If no member survives, wipe the coordinator and name only the members of that time",
						kv.Key, now)
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// clean deletes the keys that a target does not keep, and detaches the others from etcd
// leases.
func (r *Replacement) clean(ctx context.Context, w *bulk.Writer, t format.TopologyRecord, limit int64) error {
	kept, err := keeps(t, w.Name, limit)
	if err != nil {
		return err
	}
	return w.Scan(ctx, []byte(format.FirstUserKey), anyKey, false, func(page *pb.RangeResponse) error {
		var ops []*pb.RequestOp
		for _, kv := range page.Kvs {
			stamp, ok := kept(kv)
			if !ok {
				ops = append(ops, unlessChanged(kv, remove(kv.Key, nil)))
				r.report.DeletedKeys++
				continue
			}
			r.intent.Floor = max(r.intent.Floor, stamp)
			if kv.Lease != 0 {
				ops = append(ops, unlessChanged(kv, request.Put(&pb.PutRequest{Key: kv.Key, IgnoreValue: true})))
			}
		}
		return w.Apply(ctx, ops)
	})
}
