package main

// FenceResponse reports a member's epoch, fence, highest stamp and revision.
type FenceResponse struct {
	epoch, F, clk int64
	pos           int
	refused       bool // the member is full, and nothing else is set
}

// raiseFence raises the fence to F if the member is in the given epoch. The
// member then rejects stamps at or below F.
func (w *World) raiseFence(m *Member, epoch, F int64) any {
	if w.isFull(m) {
		return FenceResponse{refused: true}
	}
	if m.epoch == epoch && m.F < F {
		m.F = F
		rv := m.recorded()
		rv.fence = true
		m.commit(rv)
	}
	return FenceResponse{epoch: m.epoch, F: m.F, pos: len(m.log)}
}

// setEpoch raises the member's epoch and keeps its fence.
func (w *World) setEpoch(m *Member, epoch int64) any {
	if m.epoch < epoch {
		m.epoch = epoch
		rv := m.recorded()
		rv.fence = true
		m.commit(rv)
	}
	return FenceResponse{epoch: m.epoch, F: m.F, clk: m.clock.max}
}

// fence raises the fence to T on every member that stores some of the keys.
func (t *Task) fence(keys Keys, T, epoch int64) {
	w := t.w
	for _, m := range w.members {
		if w.keysOn(m.id, keys) == 0 {
			continue
		}
		r, ok := t.callMember(m, "fence", func() any { return w.raiseFence(m, epoch, T) })
		if !ok {
			continue
		}
		if r.(FenceResponse).refused {
			t.learnAbandoned()
			continue
		}
		if r.(FenceResponse).epoch != epoch {
			t.syncEpoch()
			return
		}
		t.p.noteRaise(m.id, r.(FenceResponse))
	}
}

var raisesAreNoted = newRule("awFenceStart", "a starting process raises the fences that it waits for, and trusts a raise once its stream has reached it")

// noteRaise records that a fence holds from member revision r.pos on. The
// process may rely on it only when its stream has reached that revision.
func (p *Process) noteRaise(member int, r FenceResponse) {
	if !p.w.enabled(raisesAreNoted) {
		return
	}
	s := p.streams[member]
	if s.pos >= r.pos {
		s.F = max(s.F, r.F)
		p.advance()
		return
	}
	if r.F > s.F {
		s.raises = append(s.raises, r)
	}
}
