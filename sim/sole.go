package main

var (
	droppersDemand  = newRule("sCount", "who leaves out guards demands that nobody has written since")
	locksCount      = newRule("sLock", "a lock counts as a write")
	clockWasRaised  = newRule("sRaised", "clock is put without a compare only if the last landing has raised it")
	clockStillRises = newRule("sRises", "clock is put without a compare only above what the last landing has left")
	soleKnowsWhen   = newRule("sSince", "only what a process has put since it began to count goes without a guard")
	slotsKnownWhen  = newRule("sSlot", "a slot goes without its guard only if that has held since the process began to count")
	soleBuildsAnew  = newRule("sBuild", "what goes without a guard is evaluated on what is known when it is sent")
	unnamedIsNotOwn = newRule("sForget", "who has written what it does not know begins to count anew")
	blindPutsTeach  = newRule("sBlind", "what a process has put is outdated by its own blind put, also before the stream shows that")
	ridersDemand    = newRule("oSole", "a part that goes without its guard demands that nobody has written since")
	ridersKnowWhen  = newRule("oSoleSince", "a part goes without its guard only if its process began to count before the decision: others may have brought it since")
)

// Sole is what a process knows of being the only one that writes to a member. Every request that changes a key, takes a lock or raises clock puts the
// member's outer manifest. So one compare, that its last change was the process's own, stands for the guards of all keys that the process
// itself has put last, and for the compare of clock.
type Sole struct {
	since, last int   // the member's revisions that put the manifest are the process's from since to last; 0: it is not known
	clock       Clock // behind last; zero: it is not known
}

// clockLeft is what the answer to a batch tells of clock.
func (w *World) clockLeft(b *Batch, raised bool) Clock {
	if raised || !w.holds(clockWasRaised) {
		return b.clock()
	}
	return b.known
}

// clock is what a batch raises the record to.
func (b *Batch) clock() Clock {
	c := Clock{W: b.W}
	for _, T := range b.gone {
		c.max = max(c.max, T)
	}
	for _, o := range b.ops {
		c.max = max(c.max, o.T)
	}
	return c
}

// putsClock tells whether a batch puts clock without a compare.
func (w *World) putsClock(b *Batch) bool {
	return b.known.max > 0 && (b.clock().max > b.known.max || !w.holds(clockStillRises))
}

// knows tells whether a key that the process has put last, at a revision, is still so as long as nobody else writes.
func (s Sole) knows(w *World, nmod int) bool {
	return s.last > 0 && (nmod >= s.since || !w.holds(soleKnowsWhen))
}

// Pass is a landing of a process at which the guard of a slot has held: the slot was not locked, and its clock was below the stamp.
type Pass struct {
	member, at int
	T          int64
}

// open tells whether the guard of a slot holds for a stamp as long as nobody else writes.
func (s Sole) open(w *World, last Pass, T int64) bool {
	return last.at > 0 && last.T < T && (last.at >= s.since || !w.holds(slotsKnownWhen))
}

// notePasses takes in the answer to a batch.
func (p *Process) notePasses(member int, b *Batch, rep BatchReply) {
	for i, o := range b.ops {
		if rep.outs[i].st == done && !o.excl {
			for _, s := range o.slots {
				p.passes[s] = Pass{member, rep.at, o.T}
			}
		}
	}
}

// ownOf are the keys of an operation that the process has put last, as far as it knows.
func (p *Process) ownOf(op *Op) (ks Keys) {
	for k := range keysOf(op.keys()...).each {
		if p.cache[k].own {
			ks |= keysOf(k)
		}
	}
	return ks
}

// relies tells what a flight may count on.
func (p *Process) relies(member int) Sole {
	if p.w.relies == 0 || !p.w.coin(p.w.relies) {
		return Sole{}
	}
	return p.soles[member]
}

// disturbed tells whether somebody else has written since the sender of a batch has.
func (w *World) disturbed(m *Member, b *Batch) bool {
	return b.last > 0 && b.last != m.noted && w.holds(droppersDemand)
}

// counts takes in the answer to a batch.
func (s *Sole) counts(w *World, b *Batch, rep BatchReply) {
	switch {
	case rep.at == 0, b.ops[0].excl && w.holds(unnamedIsNotOwn):
		*s = Sole{}
	case s.last > 0 && rep.before == s.last:
		s.last, s.clock = rep.at, rep.clock
	default:
		*s = Sole{since: rep.at, last: rep.at, clock: rep.clock}
	}
}

// bring sends a part of a transaction without locks, and tells whether it is there. Whoever else brings it puts the manifest, so it needs no
// guard of its own where nobody has written since before the decision.
func (t *Task) bring(m *Member, x *Passage, i int) bool {
	w, sole := t.w, t.p.relies(m.id)
	unguarded := sole.last > 0 && (sole.since <= x.knew[m.id].last || !w.holds(ridersKnowWhen))
	r, ok := t.askOf(m, "apply free", func() any {
		before := m.noted
		switch {
		case !unguarded:
			w.apply(m, x.d, i)
		case before == sole.last || !w.holds(ridersDemand):
			w.landPart(m, x.d, i)
		}
		if m.noted == before {
			return 0
		}
		return m.noted
	})
	if !ok {
		return false
	}
	at := r.(int)
	for s, pass := range t.p.passes { // what is known of slots outlasts a part that has found nobody else
		if unguarded && pass.member == m.id && pass.at >= sole.since {
			t.p.passes[s] = Pass{m.id, at, max(pass.T, x.d.stamps[len(x.d.stamps)-1])}
		}
	}
	t.p.soles[m.id] = Sole{since: at, last: at} // the cache does not learn from parts here
	return at > 0 || !unguarded
}
