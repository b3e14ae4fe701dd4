package reshard

import (
	"maps"
	"slices"
	"strconv"

	"github.com/metaetcd/metaetcd/internal/format"
)

// The functions of this file derive the next version of a topology. They do not
// modify their arguments.

// staged returns a copy of t in another stage.
func staged(t format.TopologyRecord, stage format.Stage, other *format.Layout) format.TopologyRecord {
	state := t.State()
	state.Stage, state.Other = stage, other
	t.Format, t.Resharding = max(t.Format, format.TopologyFormatResharded), &state
	return t
}

// copying begins a move. It records the endpoints and the etcd cluster IDs of the
// new members, and the endpoints of others that have none yet.
func copying(t format.TopologyRecord, to format.Layout, members map[string]*Member) format.TopologyRecord {
	next := staged(t, format.StageCopying, &to)
	next.Resharding.Endpoints, next.Resharding.EtcdIDs = map[string][]string{}, map[string]string{}
	maps.Copy(next.Resharding.EtcdIDs, t.State().EtcdIDs)
	for name, m := range members {
		next.Resharding.Endpoints[name] = m.Endpoints
		if t.Layout().Number(name) == 0 {
			next.Resharding.EtcdIDs[name] = strconv.FormatUint(m.etcdID, 16)
		}
	}
	for name, recorded := range t.State().Endpoints {
		if to.Number(name) == t.Layout().Number(name) || to.Number(name) == 0 {
			next.Resharding.Endpoints[name] = recorded
		}
	}
	for _, m := range to.Members {
		next.Resharding.LastNumber = max(next.Resharding.LastNumber, m.Number)
	}
	return next
}

// switched puts the next layout in force.
func switched(t format.TopologyRecord) format.TopologyRecord {
	from, to := t.Layout(), *t.State().Other
	next := staged(t, format.StagePurging, &from)
	next.Members, next.Slots, next.Segments, next.Separator, next.Placement = to.Members, to.Slots, to.Segments, to.Separator, to.Placement
	if to.Number(t.Home()) == 0 {
		next.Compacted = to.Members[0].Number
	}
	state := next.Resharding
	state.LayoutFormat = to.Format
	if !slices.Contains(state.Digests, from.Digest()) {
		state.Digests = append(slices.Clip(state.Digests), from.Digest())
	}
	state.Removed = slices.Concat(state.Removed, leaving(from, to))
	return next
}

// leaving returns the names of the members of from that to lacks.
func leaving(from, to format.Layout) []string {
	return slices.DeleteFunc(from.Names(), func(name string) bool { return to.Number(name) != 0 })
}

// aborting gives up the next layout.
func aborting(t format.TopologyRecord) format.TopologyRecord {
	return staged(t, format.StageAborting, t.State().Other)
}

// finished records that no stray is left.
func finished(t format.TopologyRecord) format.TopologyRecord { return staged(t, "", nil) }
