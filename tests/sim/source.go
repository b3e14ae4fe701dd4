package main

import "slices"

// Here a watcher's events come from a source or from history, and most rules that
// begin with m keep the cut between them right. The library needs fewer rules: its
// log has an event for every name in a manifest, and a source only saves reading
// the value from the member. These hold for both:
//
//   - A record read at a member revision counts only if that revision put it.
//   - The closed revision in the clock record may decrease, so bisection finds a
//     valid bound, but not the lowest.
//   - A process reports "compacted" only below the record `compacted`. Otherwise it
//     lags, and waits.
//   - A commit tells a key's version only if it pinned the key's revision or absence.
//   - Fragments are joined for each watcher of a stream.

// Source is a native watcher of user keys. It supplies the log with the events
// of its member's revisions in [from, until).
type Source struct {
	nat         *Native
	created     bool
	header      int  // the revision in the Created response
	dead        bool // it lost events to compaction
	from, until int  // from is 0 until the cut is chosen
	complete    int  // all events up to this revision have arrived
	waiting     []Response
}

const never = int(1) << 40

var (
	eventsProveTheirOwn = newRule("mHeader", "an event proves completeness up to its own revision, not up to its response's header")
	progressIsOfCreated = newRule("mProgress", "progress says nothing about a watcher that was not created before it")
	manifestsComeFirst  = newRule("mEarly", "an event is handled only after the manifest of its revision")
	interestsBeginNow   = newRule("mFuture", "a source starts at the present revision, because a future start suppresses progress on its stream")
	cutsAreAboveOld     = newRule("mCut", "the cut between sources is above Created's header and above everything that the old source delivered")
	oldSourcesDrain     = newRule("mDrain", "an old source ends only when it is complete up to the cut")
	coveredAboveTop     = newRule("mCover", "keys are covered from above the highest stamp that their member had below the cut")
	narrowedWhenDecided = newRule("mNarrow", "keys that are no longer watched are uncovered when the change begins, not at the cut")
	progressIsRetried   = newRule("mAsk", "an unanswered progress request is repeated")
)

// handle processes a response of the source's watcher.
func (src *Source) handle(p *Process, r Response) {
	w := p.w
	switch {
	case r.compacted > 0:
	case r.created:
		src.created, src.header = true, r.header
		if !w.enabled(createdProvesNothing) && src.nat.start > 0 {
			src.complete = max(src.complete, r.header)
		}
	case r.of == nil:
		if src.created || !w.enabled(progressIsOfCreated) {
			src.complete = max(src.complete, r.header)
		}
	default:
		src.waiting = append(src.waiting, r)
		src.complete = max(src.complete, r.rev)
		if !w.enabled(eventsProveTheirOwn) {
			src.complete = max(src.complete, r.header)
		}
	}
}

// assignStamps moves received events into the log, under their stamps, once the
// manifests of their revisions have arrived.
func (p *Process) assignStamps(s *Stream) {
	for _, src := range s.sources {
		rest := src.waiting[:0]
		for _, r := range src.waiting {
			if src.from == 0 || r.rev > s.pos && p.w.enabled(manifestsComeFirst) {
				rest = append(rest, r)
				continue
			}
			if r.rev < src.from || r.rev >= src.until {
				continue
			}
			for _, e := range r.evs {
				e = p.stamped(s, r.rev, e)
				p.evs[e.T] = append(p.evs[e.T], e)
				p.arrived[arrival{s.m.id, r.rev, e.key}] = true
			}
		}
		src.waiting = rest
	}
	p.evict()
}

// arrival identifies an event by what a member's watch says about it.
type arrival struct{ member, rev, key int }

// stamped returns the event with the stamp and operation index of the manifest
// entry that names its key.
func (p *Process) stamped(s *Stream, rev int, e Event) Event {
	e.at, e.op, e.ranged, e.span = rev, 0, false, 0
	if rev > s.pos {
		if e.del {
			e.T = s.highestStamp
		}
		return e
	}
	for _, mf := range s.m.log[rev-1].manifests {
		for _, en := range mf.entries {
			for _, t := range en.touches {
				if t.keys.has(e.key) {
					e.T, e.op = en.T, t.op
					return e
				}
			}
		}
	}
	p.w.fail("p%d: no manifest of revision %d of M%d names key %d", p.id, rev, s.m.id, e.key)
	return e
}

// wanted returns the member's keys that the process needs events for.
func (p *Process) wanted(member int) (want Keys) {
	for _, wt := range p.watchers {
		if !wt.ended {
			want |= p.w.keysOn(member, wt.keys)
		}
	}
	if p.watchesWholeMember && want != 0 {
		want = p.w.keysOn(member, p.w.allKeys())
	}
	return want
}

// followInterests is the task that replaces a member's source whenever the
// watched keys change.
func (t *Task) followInterests(s *Stream) {
	p := t.p
	for {
		t.wait(false, func() bool { return s.ready && (s.redo || p.wanted(s.m.id) != s.following) })
		t.changeSource(s, p.wanted(s.m.id))
	}
}

// changeSource opens a new source and chooses a cut. Revisions below the cut
// come from the old source, and the others from the new one.
func (t *Task) changeSource(s *Stream, want Keys) {
	w, p := t.w, t.p
	s.following, s.redo = want, false
	if w.enabled(narrowedWhenDecided) {
		p.uncover(s, want)
	}
	old := s.newest()
	if want == 0 {
		p.uncover(s, want)
		if old != nil {
			p.endSource(s, old, old.complete+1)
		}
		return
	}
	src := p.newSource(s, want)
	t.wait(false, func() bool { return src.created || src.dead })
	if src.dead {
		s.sources = slices.DeleteFunc(s.sources, func(o *Source) bool { return o == src })
		return
	}
	src.from = max(src.header+1, src.nat.start)
	if old != nil && w.enabled(cutsAreAboveOld) {
		src.from = max(src.from, old.complete+1)
	}
	src.complete = max(src.complete, src.from-1)
	if old != nil && !old.dead {
		old.until = src.from
	}
	p.assignStamps(s)
	p.uncover(s, want)
	t.drain(s, old)
	t.cover(s, src)
	p.dispatch()
}

// newest returns the source that has no end yet, or nil.
func (s *Stream) newest() *Source {
	if n := len(s.sources); n > 0 && s.sources[n-1].until == never && !s.sources[n-1].dead {
		return s.sources[n-1]
	}
	return nil
}

// newSource starts a native watcher of some keys of a member.
func (p *Process) newSource(s *Stream, keys Keys) *Source {
	src := &Source{until: never}
	src.nat = &Native{keys: keys, handle: func(r Response) {
		if r.compacted > 0 {
			p.compactedAt(s, src, r.compacted)
		} else {
			src.handle(p, r)
		}
		p.assignStamps(s)
		p.dispatch()
	}}
	if !p.w.enabled(interestsBeginNow) {
		src.nat.start = s.pos + 10
	}
	s.sources = append(s.sources, src)
	s.conn.watch(src.nat)
	return src
}

// drain waits until the old source is complete up to the cut, and ends it.
func (t *Task) drain(s *Stream, old *Source) {
	if old == nil {
		return
	}
	if t.w.enabled(oldSourcesDrain) {
		t.wait(false, func() bool { return old.dead || old.complete >= old.until-1 })
	}
	if !old.dead {
		old.complete = max(old.complete, old.until-1)
		t.p.endSource(s, old, old.until)
	}
}

func (p *Process) endSource(s *Stream, src *Source, until int) {
	src.until = until
	s.conn.cancel(src.nat)
}

// uncover marks the member's keys outside want as not covered by the log.
func (p *Process) uncover(s *Stream, want Keys) {
	for k := range (p.w.keysOn(s.m.id, p.w.allKeys()) &^ want).each {
		p.covered[k] = 0
	}
}

// cover records the stamp from which the log has all events of a source's keys.
func (t *Task) cover(s *Stream, src *Source) {
	p := t.p
	t.wait(false, func() bool { return s.pos >= src.from-1 })
	if src.dead {
		return
	}
	from := s.highestStamp + 1
	if !t.w.enabled(coveredAboveTop) {
		from = p.W + 1
	}
	for k := range src.nat.keys.each {
		if p.covered[k] == 0 {
			p.covered[k] = max(from, s.C0+1)
		}
	}
}

// waitsFor reports whether a watcher or a change of sources waits for the
// member's sources to progress.
func (p *Process) waitsFor(s *Stream) bool {
	return slices.ContainsFunc(s.sources, func(src *Source) bool {
		return src.until != never && !src.dead && src.complete < src.until-1
	}) || slices.ContainsFunc(p.watchers, func(wt *Watcher) bool {
		return wt.joined && !wt.ended && wt.next <= p.closedFor(wt.keys) && p.w.keysOn(s.m.id, wt.keys) != 0
	})
}

// requestProgress is the task that requests progress notifications: whenever
// something waits for one, and sometimes at random.
func (t *Task) requestProgress() {
	w, p := t.w, t.p
	for {
		t.idle()
		for _, s := range p.streams {
			if s.pos >= 0 && (p.waitsFor(s) || w.coin(0.05) || w.faultFree) && (!s.asked || w.enabled(progressIsRetried)) {
				s.conn.asked, s.asked = true, true
			}
		}
	}
}
