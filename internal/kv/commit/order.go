package commit

import (
	"slices"

	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// order keeps the writes of one process to one member in stamp order wherever
// they share a key or a slot clock. The member's guards would reject a write
// that arrived out of order, but single-writer batches omit those guards and
// rely on this state instead. The queue's mutex guards it.
type order struct {
	busyKeys map[keyHash]struct{} // keys of the operations in batches
	// slotClocks holds, for each slot, the highest stamp that an operation of
	// this process has tried to set its clock to.
	slotClocks map[int]Stamp
	// batchSlots holds, for each batch in flight or being built, the slots
	// whose clocks must be below the stamps of its operations.
	batchSlots map[*batch]map[int]struct{}
}

func newOrder() order {
	return order{
		busyKeys:   map[keyHash]struct{}{},
		slotClocks: map[int]Stamp{},
		batchSlots: map[*batch]map[int]struct{}{},
	}
}

// keysFree reports whether no batch holds a key of the operation, and no
// earlier operation waits for one.
func (o *order) keysFree(op *Op, waiting map[keyHash]struct{}) bool {
	return !slices.ContainsFunc(op.hashes, func(k keyHash) bool {
		_, busy := o.busyKeys[k]
		_, wanted := waiting[k]
		return busy || wanted
	})
}

func (o *order) holdKeys(op *Op) {
	for _, k := range op.hashes {
		o.busyKeys[k] = struct{}{}
	}
}

func (o *order) freeKeys(op *Op) {
	for _, k := range op.hashes {
		delete(o.busyKeys, k)
	}
}

// overtaken reports whether this process has already set a slot clock that the
// operation needs below its stamp. Stamps of other epochs do not count: those
// that committed are below all stamps of a newer epoch, and the rest are dead.
func (o *order) overtaken(epoch int64, g *translate.Guarded) bool {
	return slices.ContainsFunc(g.Below, func(slot int) bool {
		at := o.slotClocks[slot]
		return at.Epoch == epoch && at.Rev >= g.Stamp
	})
}

// reserveSlots adds the operation's slots to a batch. It returns false if the
// operation sets the clock of a slot that another batch uses: either batch may
// arrive first, so the operation must wait. Operations of the same batch share
// the clock; see translate.SharedClocks.
func (o *order) reserveSlots(b *batch, g *translate.Guarded) bool {
	if len(g.Slots) > 0 {
		for other, slots := range o.batchSlots {
			if other != b && !disjoint(slots, g.Slots) {
				return false
			}
		}
	}
	slots := o.batchSlots[b]
	if slots == nil {
		slots = make(map[int]struct{}, cap(b.ops))
		o.batchSlots[b] = slots
	}
	for _, slot := range g.Below {
		slots[slot] = struct{}{}
	}
	for _, slot := range g.Slots {
		if at := o.slotClocks[slot]; at.Epoch != b.epoch || at.Rev < g.Stamp {
			o.slotClocks[slot] = Stamp{g.Stamp, b.epoch}
		}
	}
	return true
}

// freeSlots forgets a batch whose outcomes are all known.
func (o *order) freeSlots(b *batch) { delete(o.batchSlots, b) }
