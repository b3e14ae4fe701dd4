package translate

import (
	"bytes"
	"slices"

	"github.com/metaetcd/metaetcd/internal/ring"
)

// Simple reports whether the transaction can be decided together with others: it takes single keys and one round, and nothing about it can fail
// that depends on their states.
func (p *Plan) Simple() bool {
	var deletes cover
	return !p.Exclusive() && len(p.Leases) == 0 && noDoubts(p.Req, &deletes) && !putsAny(p.Req, &deletes)
}

// Crowd collects simple plans that can be decided together: no two have a key in common, and what they take of a member can be locked key by
// key, in one request.
type Crowd struct {
	Plans []*Plan

	ring    *ring.Ring
	slots   int // of a member, at most
	bytes   int // left
	keys    map[string]struct{}
	members map[int]int // how many keys are on each
}

// crowdBytes bounds a crowd's values: what others apply travels twice, beside the decision and by itself.
const crowdBytes = 256 << 10

// NewCrowd returns an empty one.
func NewCrowd(r *ring.Ring, maxTxnOps int) *Crowd {
	return &Crowd{ring: r, slots: Width(maxTxnOps) - shareGuards, bytes: crowdBytes}
}

// Fits reports whether Add would take a plan.
func (c *Crowd) Fits(p *Plan) bool {
	on := map[int]int{}
	for _, k := range p.Keys {
		m := c.ring.MemberOf(k)
		on[m]++
		if _, taken := c.keys[string(k)]; taken || c.members[m]+on[m] > c.slots {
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
