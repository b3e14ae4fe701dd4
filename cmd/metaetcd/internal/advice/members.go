package advice

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Cluster is the layout of a running meta cluster.
type Cluster struct {
	Ring      *keyspace.Ring
	Slots     int // for the keys that no rule covers
	Separator byte
	Removed   []string // the names that members have had, and that no other may get
}

const (
	// worthwhile is the most that a move may leave on the fullest member, as a part
	// of what that has now.
	worthwhile = 0.8
	// nearlyEmpty is the part of its quota below which no member needs relief.
	nearlyEmpty = 0.1
)

// ForMembers returns the cheapest verdict that suffices for the members of a meta
// cluster. quota is the largest that a member may get.
func ForMembers(members []Etcd, c Cluster, quota int64) *Advice {
	m := newModel(members, quota, c.Separator)
	smallest := quota
	for _, e := range members {
		smallest = min(smallest, e.quotaWithin(quota))
	}
	// today has the members' quotas as they are.
	today := m
	today.limits.needs = headroom * float64(smallest)

	a := m.evidence()
	now := today.predict(c.Ring)
	a.Current = m.shares(now)
	a.Steps = m.upkeep("Run `metaetcd member reclaim`, which compacts, defragments and disarms.")
	names := c.Ring.Names()
	best := now
	if found := today.plansFor(c, len(names)); len(found) > 0 {
		best = found[0]
	}
	isCrowded := slices.ContainsFunc(m.etcds, func(e Measured) bool { return e.Needs > headroom*float64(e.quotaWithin(quota)) })
	isUneven := best.fullest <= worthwhile*now.fullest && now.fullest*headroom > nearlyEmpty
	change := fmt.Sprintf("the fullest member would hold %s instead of %s", size(best.most()), size(now.most()))

	// The order is that of the cost, except that spread leases are a risk at any size.
	switch {
	case best.fullest <= 1 && m.spreadsLeases(c.Ring) && !m.spreadsLeases(best.ring):
		m.move(a, best, "Kubernetes' leases are spread, and must be on one member")
	case best.fullest <= 1 && (isUneven || isCrowded && smallest == quota):
		m.move(a, best, change)
	case m.predict(c.Ring).fullest <= 1:
		a.Kind = Keep
		a.Verdict = "keep the layout: no move is worth its cost"
		if len(a.Steps) > 0 {
			a.Verdict = "keep the layout: it is enough" + ifYou(a.Steps)
		}
	default:
		m.grow(a, c)
	}
	if a.Layout == nil && m.spreadsLeases(c.Ring) {
		a.Notes = append(a.Notes, "Kubernetes' leases are spread. Give them a rule with one member.")
	}
	a.Verdict = sentence(a.Verdict)
	return a
}

// grow gives the verdict for a layout that does not fit even the largest quota.
func (m model) grow(a *Advice, c Cluster) {
	members := len(c.Ring.Names())
	p, ok := m.fewestMembers(members-1, func(n int) []plan { return m.plansFor(c, n) })
	if !ok {
		m.noLayout(a)
		return
	}
	m.move(a, p, fmt.Sprintf("a member needs %s, and should hold at most %s", size(m.predict(c.Ring).most()), size(m.limits.needs)))
	a.Steps = append([]Step{m.quotaStep("member")}, a.Steps...)
	if added := len(p.usage) - members; added > 0 {
		a.Kind = AddMembers
		a.Verdict = fmt.Sprintf("grow to %d members, and %s", len(p.usage), a.Verdict)
	}
}

func (m model) move(a *Advice, p plan, why string) {
	a.Kind = Move
	a.Layout = m.layout(p)
	a.Layout.Moves = p.moves
	a.Verdict = fmt.Sprintf("move %s: %s", size(p.moves), why)
	a.Steps = slices.DeleteFunc(a.Steps, func(s Step) bool { return s.Action == RaiseQuota })
	a.Steps = append(a.Steps, Step{Action: Reshard, How: "Copy the configuration file to next.yaml, with these members and rules. " +
		"Run `metaetcd reshard --to next.yaml`, first with --dry-run."})
	a.Notes = append(a.Notes, "The rules replace yours. Keep any that hold the keys of a transaction together, or that isolate a tenant.")
}

// most returns the most space that a member needs.
func (p plan) most() float64 {
	return slices.MaxFunc(p.usage, func(a, b Usage) int { return cmp.Compare(a.Needs, b.Needs) }).Needs
}

func (m model) spreadsLeases(ring *keyspace.Ring) bool {
	prefix := []byte(m.kube.root + leases)
	return m.kube.root != "" && len(ring.MembersOf(prefix, keyspace.PrefixEnd(prefix))) > 1
}

// plansFor returns the nearly best plans for a cluster's members and further ones, n in
// all. The one that moves the fewest bytes is first.
func (m model) plansFor(c Cluster, n int) []plan {
	if n < 2 || m.total.Needs == 0 {
		return nil
	}
	current := c.Ring.Names()
	added := newNames(slices.Concat(current, c.Removed), n-len(current))
	names := slices.Concat(current, added)
	if m.kube.root != "" { // leases and events stay where they are, if they can
		holder := func(resource string) string { return current[c.Ring.MemberOf([]byte(m.kube.root+resource))] }
		first, last := holder(leases), holder(events)
		place := map[string]int{last: 1}
		place[first] = -1
		slices.SortStableFunc(names, func(a, b string) int { return cmp.Compare(place[a], place[b]) })
	}
	all := m.plans(names, c.Slots)
	if ring, err := c.widened(added); err == nil && len(added) > 0 && !m.spreadsLeases(ring) {
		all = append(all, m.predict(ring))
	}
	all = nearlyBest(all)
	slices.SortStableFunc(all, func(a, b plan) int { return cmp.Compare(a.moves, b.moves) })
	return all
}

// widened returns the cluster's ring with further members, which share all keys that
// are spread now. Keys then move only to them.
func (c Cluster) widened(added []string) (*keyspace.Ring, error) {
	ring, err := keyspace.NewRing(slices.Concat(c.Ring.Names(), added), c.Slots, c.Ring.Policy())
	if err != nil {
		return nil, err
	}
	rules := c.Ring.Rules()
	for i, r := range rules {
		if len(r.Members) > 1 {
			rules[i].Members = append(r.Members, added...)
		}
	}
	return ring.WithRules(rules, c.Separator)
}
