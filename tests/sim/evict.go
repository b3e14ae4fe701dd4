package main

import "slices"

// memberRevision identifies a revision of a member.
type memberRevision struct {
	s   *Stream
	rev int
}

var (
	watchersWaitForEvicted      = newRule("mGone", "a watcher waits until evicted events are reloaded")
	compactedEvictedIsUncovered = newRule("mGoneCover", "keys whose evicted events were compacted are no longer covered, so a joining watcher cannot rely on them")
	reloadOnlyEvicted           = newRule("mGoneTwice", "a reload adds only the stamps that were evicted")
)

// evict limits how many events are buffered until their stamps close. It drops
// the events of the oldest revisions, and keeps their manifests.
func (p *Process) evict() {
	if p.maxBuffered == 0 {
		return
	}
	var n int64
	for _, s := range p.streams {
		for T := s.W + 1; T <= s.highestStamp; T++ {
			for _, e := range p.evs[T] {
				if p.w.memberOf(e.key) == s.m.id {
					n++
				}
			}
		}
	}
	for n > p.maxBuffered {
		pl, ok := p.oldestBuffered()
		if !ok {
			return
		}
		before := n
		for _, T := range pl.s.stampsAt(pl.rev) {
			if T <= pl.s.W {
				continue
			}
			left := slices.DeleteFunc(p.evs[T], func(e Event) bool { return e.at == pl.rev && p.w.memberOf(e.key) == pl.s.m.id })
			n -= int64(len(p.evs[T]) - len(left))
			p.evs[T] = left
			p.evicted[pl] = append(p.evicted[pl], T)
		}
		if n == before {
			return
		}
	}
}

// oldestBuffered returns the lowest member revision with buffered events.
func (p *Process) oldestBuffered() (pl memberRevision, ok bool) {
	for _, s := range p.streams {
		for T := s.W + 1; T <= s.highestStamp; T++ {
			for _, e := range p.evs[T] {
				if p.w.memberOf(e.key) == s.m.id && (!ok || e.at < pl.rev) {
					pl, ok = memberRevision{s, e.at}, true
				}
			}
		}
	}
	return pl, ok
}

// stampsAt returns the stamps that a member revision names.
func (s *Stream) stampsAt(rev int) (stamps []int64) {
	for _, mf := range s.m.log[rev-1].manifests {
		for _, e := range mf.entries {
			stamps = append(stamps, e.T)
		}
	}
	return stamps
}

// reloadEvicted reads a member's evicted events again once they are closed.
// Each member has its own task, so an unavailable member delays no other.
func (t *Task) reloadEvicted(s *Stream) {
	p := t.p
	for {
		var due memberRevision
		t.wait(false, func() bool {
			var ok bool
			due, ok = p.nextReload(s)
			return ok
		})
		if !t.w.faultFree && t.w.coin(0.3) {
			t.idle() // reading history may be slow
		}
		t.reload(due)
	}
}

// nextReload returns a member's first evicted revision that has a closed stamp.
func (p *Process) nextReload(s *Stream) (due memberRevision, ok bool) {
	for pl, stamps := range p.evicted {
		if pl.s == s && slices.ContainsFunc(stamps, func(T int64) bool { return T <= s.W }) && (!ok || pl.rev < due.rev) {
			due, ok = pl, true
		}
	}
	return due, ok
}

func (t *Task) reload(pl memberRevision) {
	w, p := t.w, t.p
	keys := w.allKeys()
	if src := pl.s.sourceAt(pl.rev); src != nil {
		keys = src.nat.keys
	}
	evs, ok := t.readPast(pl.s, keys, pl.rev-1, pl.rev)
	stamps := p.evicted[pl]
	delete(p.evicted, pl)
	if !ok {
		p.loseRevision(pl, slices.Max(stamps))
	}
	for _, e := range evs {
		if slices.Contains(stamps, e.T) || !w.enabled(reloadOnlyEvicted) {
			p.evs[e.T] = append(p.evs[e.T], e)
		}
	}
	p.dispatch()
	p.evict()
}

// loseRevision handles a revision that was evicted and then compacted. It
// cancels the watchers that need it, and covers its keys only above top.
func (p *Process) loseRevision(pl memberRevision, highestStamp int64) {
	for _, wt := range p.watchers {
		if wt.joined && !wt.ended && wt.next <= highestStamp && pl.s.touches(pl.rev, wt.keys) {
			p.cancelCompacted(wt)
		}
	}
	for k := range p.w.keysOn(pl.s.m.id, p.w.allKeys()).each {
		if p.covered[k] > 0 && pl.s.touches(pl.rev, keysOf(k)) && p.w.enabled(compactedEvictedIsUncovered) {
			p.covered[k] = max(p.covered[k], highestStamp+1)
		}
	}
}

// isEvicted reports whether the events of a stamp in a revision were evicted.
func (p *Process) isEvicted(pl memberRevision, T int64) bool {
	return slices.Contains(p.evicted[pl], T) && p.w.enabled(watchersWaitForEvicted)
}
