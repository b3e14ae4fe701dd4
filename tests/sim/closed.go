package main

// A revision is closed for a key when no stamp at or below it can still commit
// on that key. A process tracks this for each member, and a range is closed up
// to the minimum over its members. So a range never waits for other members.

var (
	rangesUseOwnMembers    = newRule("cRange", "a range waits only for its own members")
	ownFenceCloses         = newRule("cFence", "a member's own fence closes an unseen stamp on that member, regardless of other fences")
	ownPartCloses          = newRule("cPart", "a stamp with parts closes on a member when that member's part, if any, was seen")
	lockedKeysFreeze       = newRule("cLock", "a fence does not close keys locked by a transaction with another primary, because fences do not stop parts")
	freezeAtOwnMember      = newRule("cLockAt", "locked keys freeze at the highest stamp that their own member had seen when they were locked")
	freeStayClosed         = newRule("cWhole", "a lock on the whole member does not lower the closed revision of keys that were unlocked")
	closedCoversLockedKeys = newRule("cCarry", "the closed revision in a manifest holds for all keys of the member, locked or not")
)

// PartSet tracks the parts of a stamp as two bit sets: the members that have a
// part, and those whose part the process has seen.
type PartSet struct{ on, seen int }

// Freeze caps the closed revision of keys that are locked by a transaction
// whose primary is another member.
type Freeze struct {
	by int64 // the transaction; 0: not frozen
	at int64
}

// closesOn reports whether a stamp is closed for a member's unlocked keys. A
// fence suffices even if a part is still to come: the stream has shown that
// part's locks before the fence, so its keys are frozen.
func (p *Process) closesOn(s *Stream, T int64) bool {
	if T <= s.fenced() || !p.w.enabled(ownFenceCloses) && T <= p.streams[0].F {
		return true
	}
	if pt := p.parts[T]; pt != nil && p.w.enabled(ownPartCloses) {
		return (pt.on&^pt.seen)>>s.m.id&1 == 0
	}
	return p.marks[T] != nil
}

// closedOn returns the closed revision of some keys of one member.
func (p *Process) closedOn(s *Stream, keys Keys) int64 {
	if !s.ready {
		return 0
	}
	R := s.W
	if s.whole.by != 0 {
		R = min(R, s.whole.at)
	}
	for k := range p.w.keysOn(s.m.id, keys).each {
		if st := s.frozen[p.w.slotOf(k)]; st.by != 0 {
			R = min(R, st.at)
		}
	}
	return max(R, p.W)
}

// closedFor returns the closed revision of keys on any members.
func (p *Process) closedFor(keys Keys) int64 {
	if !p.w.enabled(rangesUseOwnMembers) {
		return p.W
	}
	R := int64(never)
	for _, s := range p.streams {
		if p.w.keysOn(s.m.id, keys) != 0 {
			R = min(R, p.closedOn(s, keys))
		}
	}
	return R
}

// noteLocks freezes and thaws keys according to the locks at the stream's
// position.
func (p *Process) noteLocks(s *Stream) {
	if s.pos == 0 {
		return
	}
	rv := &s.m.log[s.pos-1]
	remotePrimary := func(id int64) bool {
		for _, l := range rv.locks {
			if l.id == id {
				return l.primary != s.m.id && p.w.enabled(lockedKeysFreeze)
			}
		}
		return false
	}
	freeze := func(st *Freeze, id int64, keys Keys) {
		switch {
		case !remotePrimary(id):
			*st = Freeze{}
		case st.by != id:
			at := max(s.F, s.highestStamp)
			if !p.w.enabled(freezeAtOwnMember) {
				at = max(at, p.highest())
			}
			*st = Freeze{id, max(at, p.closedOn(s, keys))}
		}
	}
	for slot := range s.frozen {
		freeze(&s.frozen[slot], rv.slotOwners[slot], p.w.keysIn(slot))
	}
	free := Keys(0)
	if !p.w.enabled(freeStayClosed) {
		free = p.w.allKeys()
	}
	freeze(&s.whole, rv.memberOwner, free)
}

// startFrozenAt raises every freeze to C, which is closed for all keys.
func (s *Stream) startFrozenAt(C int64) {
	s.whole.at = max(s.whole.at, C)
	for i := range s.frozen {
		s.frozen[i].at = max(s.frozen[i].at, C)
	}
}

// highest returns the highest stamp that the process has seen on any member.
func (p *Process) highest() (highestStamp int64) {
	for _, s := range p.streams {
		highestStamp = max(highestStamp, s.highestStamp)
	}
	return highestStamp
}

// closedForManifest returns the closed revision that the process writes into a
// manifest: no stamp at or below it commits on that member later.
func (p *Process) closedForManifest(m *Member) int64 {
	switch s := p.streams[m.id]; {
	case !p.w.enabled(manifestHasClosed):
		return max(p.W, p.streams[0].highestStamp)
	case !p.w.enabled(closedCoversLockedKeys):
		return s.W
	default:
		return p.closedOn(s, p.w.allKeys())
	}
}
