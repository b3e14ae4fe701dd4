package format

import (
	"maps"
	"slices"
)

// Boundary is the state of the members in a freeze, between two periods.
type Boundary struct {
	Last      int64            // the highest stamp or fence
	Compacted int64            // the compacted revision
	Revisions map[string]int64 // each member's own revision, by name
}

// of returns the revisions of a layout's members, by number.
func (b Boundary) of(l Layout) map[int]int64 {
	revisions := map[int]int64{}
	for _, m := range l.Members {
		revisions[m.Number] = b.Revisions[m.Name]
	}
	return revisions
}

// Advance makes next the version after t, which ends at a boundary. It drops the
// periods that are compacted, and the members that only those name. It modifies
// neither record.
func (t TopologyRecord) Advance(next TopologyRecord, b Boundary) TopologyRecord {
	old, state := t.State(), next.State()
	past := append(slices.Clone(old.Past), PastPeriod{
		Period: old.Period,
		Layout: t.Layout(),
		Last:   b.Last,
		End:    b.of(t.Layout()),
	})
	state.Past = slices.DeleteFunc(past, func(p PastPeriod) bool { return p.Last < b.Compacted })
	state.Version, state.First, state.Start = old.Version+1, b.Last+1, b.of(next.Layout())
	state.CompactedRevision = b.Compacted
	gone := func(name string) bool { // The empty name is the coordinator's.
		return name != "" && next.NumberOf(name) == 0 &&
			!slices.ContainsFunc(state.Past, func(p PastPeriod) bool { return p.Layout.Number(name) != 0 })
	}
	state.Endpoints = without(state.Endpoints, gone)
	state.EtcdIDs = without(state.EtcdIDs, gone)
	state.Cuts = without(state.Cuts, gone)
	next.Resharding = &state
	return next
}

// without returns a copy of m that lacks the chosen keys.
func without[K comparable, V any](m map[K]V, chosen func(K) bool) map[K]V {
	m = maps.Clone(m)
	maps.DeleteFunc(m, func(k K, _ V) bool { return chosen(k) })
	return m
}
