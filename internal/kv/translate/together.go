package translate

import (
	"bytes"
	"slices"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Simple reports whether the transaction can be decided together with others: it takes single keys and one round, and nothing about it can fail
// that depends on their states.
func (p *Plan) Simple() bool {
	var deletes cover
	return !p.Exclusive() && len(p.Leases) == 0 && noDoubts(p.Req, &deletes) && !putsAny(p.Req, &deletes)
}

// Crowd collects simple plans that can be decided together: no two have a key in common, and what they take of a member can be locked key by
// key, in one request. For large plans, see NewLargeCrowd.
type Crowd struct {
	Plans []*Plan

	ring      *keyspace.Ring
	perMember int // keys, at most
	bytes     int // left
	keys      map[string]struct{}
	members   map[int]int // how many keys are on each
}

// crowdBytes bounds a crowd's values: what others apply travels twice, beside the decision and by itself.
const crowdBytes = 256 << 10

// NewCrowd returns an empty one.
func NewCrowd(r *keyspace.Ring, maxTxnOps int) *Crowd {
	return &Crowd{ring: r, perMember: Width(maxTxnOps) - shareGuards, bytes: crowdBytes}
}

// Large reports whether the plan needs more than half of the slots that one
// request can lock on some member. Two such plans rarely fit into a NewCrowd.
func (p *Plan) Large(r *keyspace.Ring, maxTxnOps int) bool {
	half := (Width(maxTxnOps) - shareGuards) / 2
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

// NewLargeCrowd returns an empty crowd for large plans. It takes as many keys
// as one request can write, so its shares may lock whole members.
func NewLargeCrowd(r *keyspace.Ring, maxTxnOps int) *Crowd {
	const records = 5 // that a part writes: lock, fence, manifest, clock, decision
	return &Crowd{ring: r, perMember: Room(maxTxnOps) - records, bytes: crowdBytes}
}

// Fits reports whether Add would take a plan.
func (c *Crowd) Fits(p *Plan) bool {
	on := map[int]int{}
	for _, k := range p.Keys {
		m := c.ring.MemberOf(k)
		on[m]++
		if _, taken := c.keys[string(k)]; taken || c.members[m]+on[m] > c.perMember {
			return false
		}
	}
	return p.Size() <= c.bytes
}

// Add takes a plan in. False: it does not fit.
func (c *Crowd) Add(p *Plan) bool {
	if !c.Fits(p) {
		return false
	}
	if c.keys == nil {
		c.keys, c.members = map[string]struct{}{}, map[int]int{}
	}
	c.bytes -= p.Size()
	for _, k := range p.Keys {
		c.keys[string(k)] = struct{}{}
		c.members[c.ring.MemberOf(k)]++
	}
	c.Plans = append(c.Plans, p)
	return true
}

// Plan is what all of them take together. It is for Shares and NewCross; each plan is evaluated by itself.
func (c *Crowd) Plan() *Plan {
	all := &Plan{}
	for _, p := range c.Plans {
		all.Keys, all.Members = append(all.Keys, p.Keys...), append(all.Members, p.Members...)
	}
	slices.SortFunc(all.Keys, bytes.Compare)
	slices.Sort(all.Members)
	all.Members = slices.Compact(all.Members)
	return all
}
