package main

var (
	rebuildsClaim     = newRule("awRebuild", "a rebuild is guarded by a nonce and a claimed epoch")
	rebuildsFromEpoch = newRule("awRebuildE", "without a claim, a rebuild starts above the process's present epoch, not that of the failed add (needs awRebuild)")
)

// rebuild recreates a lost clock. It claims an epoch, raises all members to it,
// and starts the clock above every stamp and fence that they have.
func (t *Task) rebuild() {
	w, p := t.w, t.p
	w.rebuilds++
	epoch, nonce := p.epoch+1, int64(0)
	if !w.enabled(rebuildsFromEpoch) {
		epoch = t.addEpoch + 1
	}
	if w.enabled(rebuildsClaim) {
		var ok bool
		if epoch, nonce, ok = t.claimEpoch(); !ok {
			return
		}
	}
	epoch, ok := t.raiseEpochs(epoch)
	if !ok {
		return
	}
	start, ok := t.readStart()
	if !ok {
		return
	}
	r, ok := t.callCoordinator("createClock", func() any {
		if !w.coord.has && w.coord.nonce == nonce {
			w.coord.has, w.coord.epoch, w.coord.clock = true, epoch, start
		}
		return w.coord
	})
	if !ok {
		return
	}
	if c := r.(Coord); c.has {
		p.epoch = max(p.epoch, c.epoch)
	}
}

// claimEpoch identifies the coordinator's present data by a nonce, and then
// claims an epoch above those of all members, guarded by that nonce.
func (t *Task) claimEpoch() (epoch, nonce int64, ok bool) {
	w, p := t.w, t.p
	w.nonces++
	mine := w.nonces
	r, ok := t.callCoordinator("nonce", func() any {
		if w.coord.nonce == 0 {
			w.coord.nonce = mine
		}
		return w.coord
	})
	if !ok {
		return 0, 0, false
	}
	c := r.(Coord)
	if c.has {
		p.epoch = max(p.epoch, c.epoch)
		return 0, 0, false
	}
	nonce = c.nonce
	for _, m := range w.members {
		r, ok := t.callMember(m, "read epoch", func() any { return m.epoch })
		if !ok {
			return 0, 0, false
		}
		epoch = max(epoch, r.(int64))
	}
	epoch++
	r, ok = t.callCoordinator("claim", func() any {
		if w.coord.nonce == nonce && w.coord.claim == 0 {
			w.coord.claim = epoch
		}
		return w.coord
	})
	if !ok {
		return 0, 0, false
	}
	c = r.(Coord)
	return c.claim, nonce, c.nonce == nonce && !c.has
}

// raiseEpochs raises every member to an epoch. It gives up if a member is in a
// higher one: the coordinator was lost again, and another process has rebuilt
// it.
func (t *Task) raiseEpochs(epoch int64) (int64, bool) {
	w := t.w
again:
	for _, m := range w.members {
		r, ok := t.callMember(m, "setEpoch", func() any { return w.setEpoch(m, epoch) })
		if !ok {
			return 0, false
		}
		if theirs := r.(FenceResponse).epoch; theirs > epoch {
			if w.enabled(rebuildsClaim) {
				return 0, false
			}
			epoch = theirs
			goto again
		}
	}
	return epoch, true
}

// readStart returns the highest fence or stamp on any member.
func (t *Task) readStart() (int64, bool) {
	start := int64(1)
	for _, m := range t.w.members {
		r, ok := t.callMember(m, "read start", func() any { return max(m.F, m.clock.max) })
		if !ok {
			return 0, false
		}
		start = max(start, r.(int64))
	}
	return start, true
}
