package survey

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Owners tells which members may hold a key in one version of the topology.
type Owners struct {
	Ring *keyspace.Ring // of the layout in force

	other             *keyspace.Ring // Ring, unless keys are moving
	names, otherNames []string
}

// OwnersOf returns the Owners of a topology.
func OwnersOf(t format.TopologyRecord) (*Owners, error) {
	ring, err := topology.RingOf(t)
	if err != nil {
		return nil, err
	}
	other := ring
	if l := t.State().Other; l != nil {
		if other, err = topology.LayoutRing(*l); err != nil {
			return nil, err
		}
	}
	return &Owners{Ring: ring, other: other, names: ring.Names(), otherNames: other.Names()}, nil
}

// Of returns the member that owns a key, and the member that owns it in the other
// layout of a move and may hold it as a stray. They are the same unless the key is
// moving.
func (o *Owners) Of(key []byte) (owner, other string) {
	return o.names[o.Ring.MemberOf(key)], o.otherNames[o.other.MemberOf(key)]
}

// InUse returns the sorted names of the members that hold keys or receive copies.
// It omits those that have left or whose move was aborted, because they may have
// been switched off.
func InUse(t format.TopologyRecord) []string {
	return slices.Sorted(slices.Values(append(t.Layout().Names(), t.Joining()...)))
}
