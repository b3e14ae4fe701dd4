package translate

import (
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Leases returns the distinct leases that the run's puts attach keys to or
// keep.
func (r *Run) Leases() []int64 {
	ids := slices.Clone(r.Kept)
	for _, s := range r.Steps {
		if s.Put != nil && s.Put.Lease != 0 {
			ids = append(ids, s.Put.Lease)
		}
	}
	return distinct(ids)
}

// AttachesTo reports whether a put of the run explicitly names one of the
// leases.
func (r *Run) AttachesTo(leases []int64) bool {
	if len(leases) == 0 {
		return false
	}
	named := make(map[int64]bool, len(leases))
	for _, id := range leases {
		named[id] = true
	}
	return slices.ContainsFunc(r.Steps, func(s Step) bool { return s.Put != nil && named[s.Put.Lease] })
}

// keep records the lease that a put with IgnoreLease keeps.
func (r *Run) keep(lease int64) {
	if lease != 0 {
		r.Kept = append(r.Kept, lease)
	}
}

// pinLeases appends compares that hold only while the record of each of the run's leases is
// unchanged since the caller saw it alive (Run.Records). Without them, a key could be put after
// its lease had ended, and would never be deleted. The compares use the records' mod revisions
// and not their values, because a delayed write can store the same value again after the ended
// lease was cleaned up.
func (r *Run) pinLeases(cs []*pb.Compare) []*pb.Compare {
	for _, id := range r.Leases() {
		cs = append(cs, request.ModIs(format.LeaseKey(id), r.Records[id]))
	}
	return cs
}

// attach appends the puts and deletes that update the lease entries, the records that list each
// key under its lease, to match the run's writes. If a key's state is not known exactly, its
// entry may already exist, or a stale entry may remain under its old lease. Both cases are
// harmless: entries only list the keys to check, and the value's header decides whether a key is
// attached.
func (r *Run) attach(ops []*pb.RequestOp, touched []touch, state func([]byte) State) []*pb.RequestOp {
	if !r.leased(touched, state) {
		return ops
	}
	after := r.leasesAfter(touched, state)
	for i, t := range touched {
		if !t.put && !t.deleted {
			continue
		}
		s := state(t.key)
		old, now := s.KV.GetLease(), after[i]
		if old != 0 && old != now {
			ops = append(ops, request.Delete(&pb.DeleteRangeRequest{Key: format.AttachedKey(old, t.key)}))
		}
		if now != 0 && (old != now || s.MemberMod == 0) {
			ops = append(ops, request.Put(&pb.PutRequest{Key: format.AttachedKey(now, t.key)}))
		}
	}
	return ops
}

// leased reports whether a put of the run names a lease, or a touched key already has a lease.
func (r *Run) leased(touched []touch, state func([]byte) State) bool {
	return slices.ContainsFunc(r.Steps, func(s Step) bool { return s.Put != nil && s.Put.Lease != 0 }) ||
		slices.ContainsFunc(touched, func(t touch) bool { return state(t.key).KV.GetLease() != 0 })
}

// leasesAfter returns the lease of each touched key after the run, or 0 if the
// key has none or is absent. It walks the steps backwards, because the last
// write to a key decides.
func (r *Run) leasesAfter(touched []touch, state func([]byte) State) []int64 {
	leases := make([]int64, len(touched))
	// places holds the index of each key whose final lease is not yet known.
	places := make(map[string]int, len(touched))
	for i, t := range touched {
		leases[i] = state(t.key).KV.GetLease()
		places[string(t.key)] = i
	}
	var later rangeUnion // The later set holds the keys that are deleted after the current step.
	for _, s := range slices.Backward(r.Steps) {
		switch {
		case s.Delete != nil:
			later.add(keyspace.RangeOf(s.Delete.Key, s.Delete.RangeEnd))
		case s.Put != nil && !s.Put.IgnoreLease:
			if i, open := places[string(s.Put.Key)]; open {
				leases[i] = s.Put.Lease
				if later.has(s.Put.Key) {
					leases[i] = 0
				}
				delete(places, string(s.Put.Key))
			}
		}
	}
	for key, i := range places {
		if later.has([]byte(key)) {
			leases[i] = 0
		}
	}
	return leases
}
