package commit

import (
	"context"
	"errors"
)

// ShutSlots keeps operations out of slots from now on, and returns when the outcome of each is known that was on its way to one of them. Only one caller
// may shut a slot at a time, until OpenSlots. It fails with ctx's error, and then they are open.
func (p *Pipeline) ShutSlots(ctx context.Context, slots ...int) error {
	return p.gate.Shut(ctx, slots...)
}

// OpenSlots lets operations pass again.
func (p *Pipeline) OpenSlots(slots ...int) { p.gate.Open(slots...) }

// enter waits while somebody has shut a slot that an operation needs. It gets no stamp before that.
func (p *Pipeline) enter(op *Op) error {
	op.p, op.hashes = p, op.room.hashes[:0]
	for _, k := range op.Keys {
		op.hashes = append(op.hashes, hashOf(k))
	}
	if !op.Alone && p.cfg.Slots > 0 {
		op.slots = op.room.slots[:0]
		for _, k := range op.Keys {
			op.slots = append(op.slots, p.cfg.SlotOf(k))
		}
		if err := p.gate.Enter(op.ctx, op.slots...); err != nil {
			op.slots = nil
			return err
		}
	}
	p.traffic.add(op, 1)
	return nil
}

// leave ends what an operation has to do with its slots.
func (p *Pipeline) leave(op *Op, err error) {
	if errors.Is(err, ErrUnknown) { // before anybody relies on what the slots hold
		p.traffic.unsure.Raise(op.stamp)
		if p.cfg.OnUnknown != nil {
			p.cfg.OnUnknown()
		}
	}
	p.traffic.add(op, -1)
	p.gate.Leave(op.slots...)
}
