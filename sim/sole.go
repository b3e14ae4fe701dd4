package main

var (
	droppersDemand  = newRule("sCount", "who leaves out guards demands that nobody has written since")
	locksCount      = newRule("sLock", "a lock counts as a write")
	soleKnowsWhen   = newRule("sSince", "only what a process has put since it began to count goes without a guard")
	slotsKnownWhen  = newRule("sSlot", "a slot goes without its guard only if that has held since the process began to count")
	soleBuildsAnew  = newRule("sBuild", "what goes without a guard is evaluated on what is known when it is sent")
	unnamedIsNotOwn = newRule("sForget", "who has written what it does not know begins to count anew")
	blindPutsTeach  = newRule("sBlind", "what a process has put is outdated by its own blind put, also before the stream shows that")
)

// Sole is what a process knows of being the only one that writes to a member. Every request that changes a key, takes a lock or raises clock puts the
// member's outer manifest. So one compare, that its last change was the process's own, stands for the guards of all keys that the process
// itself has put last, and for the compare of clock.
type Sole struct {
	since, last int // the member's revisions that put the manifest are the process's from since to last; 0: it is not known
}

// knows tells whether a key that the process has put last, at a revision, is still so as long as nobody else writes.
func (s Sole) knows(w *World, nmod int) bool {
	return s.last > 0 && (nmod >= s.since || !w.holds(soleKnowsWhen))
}

// Pass is a landing of a process at which the guard of a slot has held: the slot was not locked, and its clock was below the stamp.
type Pass struct {
	at int
	T  int64
}

// open tells whether the guard of a slot holds for a stamp as long as nobody else writes.
func (s Sole) open(w *World, last Pass, T int64) bool {
	return last.at > 0 && last.T < T && (last.at >= s.since || !w.holds(slotsKnownWhen))
}

// notePasses takes in the answer to a batch.
func (p *Process) notePasses(b *Batch, rep BatchReply) {
	for i, o := range b.ops {
		if rep.outs[i].st == done && !o.excl {
			for _, s := range o.slots {
				p.passes[s] = Pass{rep.at, o.T}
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
		s.last = rep.at
	default:
		*s = Sole{since: rep.at, last: rep.at}
	}
}
