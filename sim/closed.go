package main

// A range of keys needs only its own members: what can still land there has to be closed, and nothing else. So a process knows for
// each member up to where it is closed, and a range is closed up to the lowest of its members.

var (
	rangesNeedTheirs = newRule("cRange", "a range waits for its own members only")
	fencedByItself   = newRule("cFence", "a stamp of which nothing was seen is closed on a member that is fenced at or above it, whatever the others are")
	partsOfEach      = newRule("cPart", "a stamp with parts is closed on a member when its part there was seen, if it has one")
	lockedStandStill = newRule("cLock", "fences close nothing for keys that are locked by a transaction whose primary is elsewhere: its part lands whatever they are (S11)")
	whereLocksCame   = newRule("cLockAt", "keys that are locked stand at the highest stamp that their member had seen when the lock came, and not above (S11)")
	freeStayClosed   = newRule("cWhole", "a lock on the whole member takes nothing back of what is closed for keys that are free")
	carriedForAll    = newRule("cCarry", "what a manifest says to be closed is so for all keys of its member, locked or not")
)

// Parting is what was seen of a stamp with parts: the members that have one, as bits, and those whose part has come.
type Parting struct{ on, seen int }

// Stand is where the keys of a slot stand as long as a transaction of another primary has locked it.
type Stand struct {
	by int64 // the transaction, or 0
	at int64
}

// closesOn tells whether a stamp is closed for the free keys of a member. If it has a part that is still to land there, a fence at or
// above it has shown that the part's keys are locked: they stand.
func (p *Process) closesOn(s *Stream, T int64) bool {
	if T <= s.F || !p.w.holds(fencedByItself) && T <= p.streams[0].F {
		return true
	}
	if pt := p.parts[T]; pt != nil && p.w.holds(partsOfEach) {
		return (pt.on&^pt.seen)>>s.m.id&1 == 0
	}
	return p.marks[T] != nil
}

// closedOn is up to where some keys of a member are closed.
func (p *Process) closedOn(s *Stream, keys Keys) int64 {
	if !s.ready {
		return 0
	}
	R := s.W
	if s.whole.by != 0 {
		R = min(R, s.whole.at)
	}
	for k := range p.w.on(s.m.id, keys).each {
		if st := s.stands[p.w.slotOf(k)]; st.by != 0 {
			R = min(R, st.at)
		}
	}
	return max(R, p.W)
}

// closedFor is up to where keys are closed, whatever members they are on.
func (p *Process) closedFor(keys Keys) int64 {
	if !p.w.holds(rangesNeedTheirs) {
		return p.W
	}
	R := int64(never)
	for _, s := range p.streams {
		if p.w.on(s.m.id, keys) != 0 {
			R = min(R, p.closedOn(s, keys))
		}
	}
	return R
}

// noteLocks follows the locks of a member where its stream stands.
func (p *Process) noteLocks(s *Stream) {
	if s.pos == 0 {
		return
	}
	rv := &s.m.log[s.pos-1]
	foreign := func(id int64) bool {
		for _, l := range rv.locks {
			if l.id == id {
				return l.prim != s.m.id && p.w.holds(lockedStandStill)
			}
		}
		return false
	}
	stand := func(st *Stand, id int64, keys Keys) {
		switch {
		case !foreign(id):
			*st = Stand{}
		case st.by != id:
			at := max(s.F, s.top)
			if !p.w.holds(whereLocksCame) {
				at = max(at, p.highest())
			}
			*st = Stand{id, max(at, p.closedOn(s, keys))}
		}
	}
	for slot := range s.stands {
		stand(&s.stands[slot], rv.lockBy[slot], p.w.keysIn(slot))
	}
	free := Keys(0)
	if !p.w.holds(freeStayClosed) {
		free = p.w.allKeys()
	}
	stand(&s.whole, rv.wholeBy, free)
}

// begun says that everything up to C is closed: what is locked stands there at least.
func (s *Stream) begun(C int64) {
	s.whole.at = max(s.whole.at, C)
	for i := range s.stands {
		s.stands[i].at = max(s.stands[i].at, C)
	}
}

// highest is the highest stamp that any member has shown.
func (p *Process) highest() (top int64) {
	for _, s := range p.streams {
		top = max(top, s.top)
	}
	return top
}

// carries is the W that a process writes into its manifests on a member: nothing at or below it lands there later.
func (p *Process) carries(m *Member) int64 {
	switch s := p.streams[m.id]; {
	case !p.w.holds(writersCarryW):
		return max(p.W, p.streams[0].top)
	case !p.w.holds(carriedForAll):
		return s.W
	default:
		return p.closedOn(s, p.w.allKeys())
	}
}
