package translate

import (
	"bytes"
	"slices"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Simple reports whether the transaction can share a decision with others. It
// must compare no range, delete at most one, name no lease, need one round, and
// have no operation that can fail because of the state.
func (p *Plan) Simple() bool {
	var deletes rangeUnion
	return len(p.Compared) == 0 && len(p.Deleted) <= 1 && len(p.Leases) == 0 && cannotFail(p.Req, &deletes) && !putsAny(p.Req, &deletes)
}

// PlanGroup collects simple plans that can share one decision. None of them
// writes a key that another touches, and one request per member can lock all their
// slots. For large plans, see NewLargePlanGroup.
//
// A plan writes every key of a range that it deletes. So each event of a shared part
// matches the names of only one stamp, which is how every release reads a manifest.
type PlanGroup struct {
	Plans []*Plan

	ring      *keyspace.Ring
	perMember int             // maximum number of keys on one member
	bytes     int             // remaining byte budget
	keys      map[string]bool // whether a plan may write the key
	members   map[int]int     // number of keys and ranges, by member
	deleted   []Range
}

// maxGroupBytes limits the size of a group. The parts for other members are
// sent twice: in the decision, and to their members.
const maxGroupBytes = 256 << 10

// NewPlanGroup returns an empty group.
func NewPlanGroup(r *keyspace.Ring, maxTxnOps int) *PlanGroup {
	return &PlanGroup{ring: r, perMember: MaxCompares(maxTxnOps) - decisionGuards, bytes: maxGroupBytes}
}

// Large reports whether the plan needs more than half of the slots that one
// request can lock on some member. Two such plans rarely fit into a group from
// NewPlanGroup. A range needs all slots.
func (p *Plan) Large(r *keyspace.Ring, maxTxnOps int) bool {
	if p.Exclusive() {
		return true
	}
	half := (MaxCompares(maxTxnOps) - decisionGuards) / 2
	if len(p.Keys) <= half {
		return false
	}
	on := map[int]int{}
	return slices.ContainsFunc(p.Keys, func(k []byte) bool {
		m := r.MemberOf(k)
		on[m]++
		return on[m] > half
	})
}

// NewLargePlanGroup returns an empty group for large plans. It accepts as many
// keys as one request can write, so its participants may lock whole members.
func NewLargePlanGroup(r *keyspace.Ring, maxTxnOps int) *PlanGroup {
	const records = 5 // lock, fence, manifest, clock and decision
	return &PlanGroup{ring: r, perMember: Capacity(maxTxnOps) - records, bytes: maxGroupBytes}
}

// Fits reports whether Add would accept p.
func (c *PlanGroup) Fits(p *Plan) bool {
	on, compared := map[int]int{}, p.OnlyCompared()
	for _, r := range p.Deleted {
		if c.touches(r) {
			return false
		}
		for _, m := range c.ring.MembersOf(r.Key, r.End) {
			on[m]++
		}
	}
	for _, k := range p.Keys {
		if slices.ContainsFunc(c.deleted, Range{Key: k}.Overlaps) {
			return false
		}
		if written, taken := c.keys[string(k)]; taken {
			if written || !containsKey(compared, k) {
				return false
			}
			continue
		}
		on[c.ring.MemberOf(k)]++
	}
	for m, n := range on {
		if c.members[m]+n > c.perMember {
			return false
		}
	}
	return p.Size() <= c.bytes
}

// touches reports whether a plan of the group touches a key of r.
func (c *PlanGroup) touches(r Range) bool {
	namesKey := func(p *Plan) bool { return slices.ContainsFunc(p.Keys, r.Contains) }
	return slices.ContainsFunc(c.deleted, r.Overlaps) || slices.ContainsFunc(c.Plans, namesKey)
}

// Add adds p to the group. It returns false if p does not fit.
func (c *PlanGroup) Add(p *Plan) bool {
	if !c.Fits(p) {
		return false
	}
	if c.keys == nil {
		c.keys, c.members = map[string]bool{}, map[int]int{}
	}
	c.bytes -= p.Size()
	compared := p.OnlyCompared()
	for _, k := range p.Keys {
		if _, shared := c.keys[string(k)]; !shared {
			c.keys[string(k)] = !containsKey(compared, k)
			c.members[c.ring.MemberOf(k)]++
		}
	}
	for _, r := range p.Deleted {
		c.deleted = append(c.deleted, r)
		for _, m := range c.ring.MembersOf(r.Key, r.End) {
			c.members[m]++
		}
	}
	c.Plans = append(c.Plans, p)
	return true
}

// Plan returns the union of the plans' keys, ranges and members, for use with
// Participants and NewCross. Each plan is still evaluated separately.
func (c *PlanGroup) Plan() *Plan {
	all := &Plan{Deleted: c.deleted}
	for _, p := range c.Plans {
		all.Keys, all.Members = append(all.Keys, p.Keys...), append(all.Members, p.Members...)
	}
	slices.SortFunc(all.Keys, bytes.Compare)
	all.Keys = slices.CompactFunc(all.Keys, bytes.Equal)
	slices.Sort(all.Members)
	all.Members = slices.Compact(all.Members)
	return all
}
