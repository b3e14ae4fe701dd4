package main

// Stream is a process's view of one member: a watch of the reserved keys, and
// the sources of user events on the same connection.
type Stream struct {
	m            *Member
	conn         *Conn
	created      bool
	begin, pos   int // revisions (begin, pos] were applied; pos -1: not open
	epoch, F     int64
	settled      int64 // counts as a fence; see Task.settle
	highestStamp int64 // in the applied revisions
	ready        bool  // the process serves this member, from C0 on
	W, C0        int64 // closed revision of unlocked keys, and its first value
	frozen       [maxKeys]Freeze
	whole        Freeze
	raises       []FenceResponse // fences at revisions above pos

	asked     bool // progress was requested
	redo      bool // compaction overran the newest source
	following Keys // the keys of the newest source, or of the one being opened
	sources   []*Source
}

// StampMark records a stamp's outcome, and where the process saw it.
type StampMark struct {
	committed bool
	epoch     int64
	member    int
}

// StampLocation is a member revision in which a stamp committed.
type StampLocation struct {
	s   *Stream
	rev int
	e   Entry
}

var (
	skipsAreForeign    = newRule("mSkip", "a revision that the reserved stream skips is a foreign write")
	progressShowsSkips = newRule("mProgressSkip", "progress beyond the last reserved revision also reveals a foreign write")
)

// open starts watching a member's reserved keys after revision begin.
func (p *Process) open(s *Stream, begin int) {
	s.begin, s.pos = begin, begin
	p.noteLocks(s)
	s.conn.watch(&Native{reserved: true, start: begin + 1, handle: func(r Response) { p.handleReserved(s, r) }})
}

func (p *Process) handleReserved(s *Stream, r Response) {
	switch {
	case r.compacted > 0:
		p.halted = true // the library opens a new feed; here the process restarts
	case r.created:
		s.created = true
	case r.of == nil:
		if s.created && r.header > s.pos && p.w.enabled(progressShowsSkips) {
			p.stopOnForeign(s, r.header)
		}
	case r.rev != s.pos+1 && p.w.enabled(skipsAreForeign):
		p.stopOnForeign(s, r.rev)
	default:
		p.applyRevision(s, r.rev)
	}
}

// stopOnForeign stops the process because the stream skipped revisions up to
// rev. It fails the run if none of them is a foreign write. The library takes only
// that member out of service instead, which the model leaves out.
func (p *Process) stopOnForeign(s *Stream, rev int) {
	for i := s.pos; i < rev; i++ {
		if s.m.log[i].foreign {
			p.w.log("p%d detects the foreign revision %d of M%d", p.id, i+1, s.m.id)
			p.halted = true
			return
		}
	}
	p.w.fail("p%d mistakes revision %d of M%d for a foreign write", p.id, s.pos+1, s.m.id)
}

// applyRevision applies the reserved records of the stream's next revision.
func (p *Process) applyRevision(s *Stream, rev int) {
	rv := &s.m.log[rev-1]
	for i := s.pos; i < rev; i++ {
		if s.m.log[i].foreign {
			p.w.fail("p%d continues past the foreign revision %d of M%d", p.id, i+1, s.m.id)
		}
	}
	s.pos = rev
	s.epoch = rv.epoch
	if rv.fence {
		s.F = max(s.F, rv.F)
	}
	for _, mf := range rv.manifests {
		for _, e := range mf.entries {
			p.noteEntry(s, rv.epoch, rev, e)
		}
	}
	p.noteLocks(s)
	s.reachRaises()
	p.assignStamps(s)
	p.advance()
}

func (p *Process) noteEntry(s *Stream, epoch int64, rev int, e Entry) {
	s.highestStamp = max(s.highestStamp, e.T)
	seen := p.marks[e.T]
	// A later epoch may allocate a stamp again that never committed.
	again := seen != nil && e.committed && (!seen.committed || e.part != nil && e.part.i == 0)
	if seen == nil || again {
		p.marks[e.T] = &StampMark{committed: e.committed, epoch: epoch, member: s.m.id}
	}
	if e.part != nil {
		if p.parts[e.T] == nil {
			p.parts[e.T] = &PartSet{on: e.part.on}
		}
		p.parts[e.T].seen |= 1 << s.m.id
	}
	if e.committed && e.T <= p.W && e.T > p.C0 {
		p.w.fail("p%d sees stamp %d commit at or below W=%d", p.id, e.T, p.W)
	}
	for _, t := range e.touches {
		if W := p.closedFor(t.keys); t.named && e.T <= W {
			p.w.fail("p%d sees stamp %d commit at or below W=%d of its key %d", p.id, e.T, W, t.key())
		}
	}
	if len(e.touches) > 0 {
		p.locations[e.T] = append(p.locations[e.T], StampLocation{s, rev, e})
	}
	p.learnEntry(s.m, rev, e)
}

// reachRaises applies the fences whose revisions the stream has reached.
func (s *Stream) reachRaises() {
	rest := s.raises[:0]
	for _, r := range s.raises {
		if s.pos >= r.pos {
			s.F = max(s.F, r.F)
		} else {
			rest = append(rest, r)
		}
	}
	s.raises = rest
}

var (
	partsCloseTogether = newRule("xFirstPart", "a stamp with parts closes only when all of them were seen")
	closedBelowClock   = newRule("noClkInv", "a check, not a rule: no revision above the clock is closed")
)

// advance raises the closed revisions, and dispatches events to the watchers.
func (p *Process) advance() {
	fenced := p.fenced()
	for p.ready && p.closes(p.W+1, fenced) {
		p.W++
		if c := &p.w.coord; c.has && !c.held && p.W > c.clock && p.w.enabled(coordinatorNotRestored) && p.w.enabled(closedBelowClock) {
			p.w.fail("p%d closed W=%d above the clock %d (epoch %d)", p.id, p.W, c.clock, c.epoch)
		}
	}
	for _, s := range p.streams {
		for s.W = max(s.W, p.W); s.ready && p.closesOn(s, s.W+1); {
			s.W++
		}
	}
	p.dispatch()
}

// fenced returns the revision up to which only parts can still commit on the member.
func (s *Stream) fenced() int64 { return max(s.F, s.settled) }

// fenced returns the lowest fence among the streams.
func (p *Process) fenced() int64 {
	fenced := int64(1 << 62)
	for _, s := range p.streams {
		fenced = min(fenced, s.fenced())
	}
	return fenced
}

// closes reports whether a stamp is closed on all members. A stamp with parts
// needs all of them; any other needs its mark, or a fence on every member.
func (p *Process) closes(T, fenced int64) bool {
	if pt := p.parts[T]; pt != nil && p.w.enabled(partsCloseTogether) {
		return pt.seen == pt.on
	}
	return p.marks[T] != nil || T <= fenced
}
