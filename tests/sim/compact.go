package main

import "slices"

var (
	compactedIsOpenedAgain = newRule("mOverrun", "a compacted source resumes only if it is known to be complete up to the compaction")
	lostIsUncovered        = newRule("mOverrunCover", "keys whose events were lost to compaction are covered again, and their watchers read history first")
)

// startCompaction makes a process compact at a random closed revision.
func (w *World) startCompaction(p *Process) {
	if p.up && p.ready && p.W > p.C0+1 {
		w.spawn(p, false, func(t *Task) { t.compact(max(p.C0+2, p.W-w.rng.Int63n(10))) })
	}
}

// compact drops the history below the closed revision R. It raises the shared
// compacted revision first, and then compacts each member.
func (t *Task) compact(R int64) {
	w, p := t.w, t.p
	if _, ok := t.callMember(w.members[0], "compacted", func() any {
		w.compacted = max(w.compacted, R)
		return nil
	}); !ok {
		return
	}
	t.recordClosed()
	for _, s := range p.streams {
		lo := s.lo(R - 1)
		t.callMember(s.m, "compact", func() any {
			s.m.compacted = max(s.m.compacted, lo)
			return nil
		})
	}
}

// checkCompacted fails the run if a revision that is still readable was
// reported as compacted.
func (w *World) checkCompacted(what string, R int64) {
	if R >= w.compacted {
		w.fail("%s at %d is reported as compacted, but the compacted revision is %d", what, R, w.compacted)
	}
}

// advanceByManifests marks the source as complete for the following revisions
// whose manifests name none of its keys.
func (src *Source) advanceByManifests(s *Stream) {
	for src.complete < s.pos && !s.touches(src.complete+1, src.nat.keys) {
		src.complete++
	}
}

// touches reports whether a member revision may have written any of the keys.
func (s *Stream) touches(rev int, keys Keys) bool {
	for _, mf := range s.m.log[rev-1].manifests {
		for _, e := range mf.entries {
			if slices.ContainsFunc(e.touches, func(t Touch) bool { return t.keys&keys != 0 }) {
				return true
			}
		}
	}
	return false
}

// compactedAt handles a source whose watcher was cancelled by compaction. It
// reopens the watcher if no event was lost.
func (p *Process) compactedAt(s *Stream, src *Source, at int) {
	if src.dead || src.until <= src.complete+1 {
		return // the source is no longer needed
	}
	src.advanceByManifests(s)
	if src.complete < at-1 && p.w.enabled(compactedIsOpenedAgain) {
		p.overrun(s, src)
		return
	}
	src.complete = max(src.complete, at-1)
	src.created = false
	src.nat = s.conn.watch(&Native{keys: src.nat.keys, start: src.complete + 1, handle: src.nat.handle})
}

// overrun abandons a source that lost events to compaction. Its watchers read
// the missing events from history once a new source covers their keys.
func (p *Process) overrun(s *Stream, src *Source) {
	src.dead = true
	src.until = min(src.until, src.complete+1)
	keys := src.nat.keys
	s.redo = true
	if !p.w.enabled(lostIsUncovered) {
		return
	}
	for k := range keys.each {
		p.covered[k] = 0
	}
	for _, wt := range p.watchers {
		if wt.joined && !wt.ended && wt.keys&keys != 0 {
			wt.joined = false
			p.w.spawn(p, false, func(t *Task) { t.join(wt) })
		}
	}
}

// cancelCompacted ends a watcher with ErrCompacted.
func (p *Process) cancelCompacted(wt *Watcher) {
	wt.ended = true
	p.w.checkCompacted("watcher", wt.next)
}
