package main

var (
	tailsAreRead           = newRule("mTail", "a snapshot overlays its base with later events that have lower stamps")
	tailsStopAtR           = newRule("mTailR", "a snapshot overlays only stamps up to its revision")
	manifestsMatchRevision = newRule("mStaleRecord", "a manifest read at a revision counts only if that revision put it")
	tailsEndByW            = newRule("mHi", "a tail ends where the clock record's closed revision reaches R, not where its stamp does")
	ownTailsAreExact       = newRule("mOwnTail", "a process uses its own write as a tail event only if the previous state was known and pinned")
)

// lo returns the last member revision before any stamp above R.
func (s *Stream) lo(R int64) int {
	for i := s.begin; i < s.pos; i++ {
		for _, mf := range s.m.log[i].manifests {
			for _, e := range mf.entries {
				if e.T > R {
					return i
				}
			}
		}
	}
	return s.pos
}

// hi returns the last member revision that committed a stamp at or below R.
func (s *Stream) hi(R int64) int {
	for i := s.pos; i > s.begin; i-- {
		for _, mf := range s.m.log[i-1].manifests {
			for _, e := range mf.entries {
				if e.committed && e.T <= R {
					return i
				}
			}
		}
	}
	return s.begin
}

// clean reports whether the member's state at R needs no tail.
func (s *Stream) clean(R int64) bool { return s.hi(R) <= s.lo(R) }

// snapshot returns the state of keys at a revision R that is closed for them.
// On each member, that is the base at lo(R), overlaid with the tail: the later
// events with stamps up to R. ok is false if R is compacted.
func (t *Task) snapshot(keys Keys, R int64) (st State, ok bool) {
	w, p := t.w, t.p
	if R > p.closedFor(keys) {
		w.fail("snapshot above W")
	}
	for _, s := range p.streams {
		if w.keysOn(s.m.id, keys) == 0 {
			continue
		}
		at, readable := t.memberAt(s, R)
		if !readable {
			return st, false
		}
		for k := range w.keysOn(s.m.id, keys).each {
			st[k] = at[k]
		}
	}
	return st, true
}

// memberAt returns a member's state at the closed revision R. The bounds come
// from the process's log. They come from the member's history if R is older
// than the log, and sometimes at random.
func (t *Task) memberAt(s *Stream, R int64) (State, bool) {
	w, p, m := t.w, t.p, s.m
	for {
		history := R < s.C0 || w.coin(0.2)
		lo, hi := s.lo(R), s.pos
		r, ok := t.callMember(m, "range", func() any {
			if history {
				lo, hi = w.bounds(m, R, hi)
			}
			if lo < m.compacted {
				return w.compacted
			}
			st := m.keysAt(lo)
			for n := lo + 1; n <= hi && w.enabled(tailsAreRead); n++ {
				mfs := m.log[n-1].manifests
				if history {
					mfs = w.manifestsAt(m, n)
				}
				p.overlay(m, n, mfs, R, &st)
			}
			return st
		})
		if !ok {
			continue
		}
		if st, ok := r.(State); ok {
			return st, true
		}
		if R < r.(int64) {
			return State{}, false
		}
		// Another process has compacted the member, and this one's stream lags.
		t.wait(true, func() bool { return s.pos > hi })
	}
}

// keysAt returns the keys as of member revision n.
func (m *Member) keysAt(n int) State {
	if n == 0 {
		return State{}
	}
	return m.log[n-1].keys
}

// overlay applies the events of member revision n with stamps up to R to st. It
// reads the keys that the manifests name, except those that the process wrote
// itself. A deleted range can be read at n too, because no higher stamp has
// committed on the member before it.
func (p *Process) overlay(m *Member, n int, mfs []Manifest, R int64, st *State) {
	w, at := p.w, m.keysAt(n)
	for _, mf := range mfs {
		for _, e := range mf.entries {
			if !e.committed || e.T > R && w.enabled(tailsStopAtR) {
				continue
			}
			for _, t := range e.touches {
				for k := range w.keysOn(m.id, t.keys).each {
					st[k] = at[k]
					if kv, ok := p.own[arrival{m.id, n, k}]; ok {
						st[k] = kv
					}
				}
			}
		}
	}
}

// bounds bisects the clock record for lo(R), and for a revision after which no
// stamp up to R commits. The caller knows that end is such a revision. lo is -1
// if it is compacted.
func (w *World) bounds(m *Member, R int64, end int) (lo, hi int) {
	switch c := m.compacted; {
	case c > 0 && m.log[c-1].clock.max > R:
		return -1, end
	case c > end:
		return c, c
	}
	lo = bisect(m.compacted, end+1, func(n int) bool { return n > 0 && m.log[n-1].clock.max > R }) - 1
	return lo, bisect(lo, end, func(n int) bool {
		c := m.log[max(n, 1)-1].clock
		return n > 0 && (c.W >= R || c.max >= R && !w.enabled(tailsEndByW))
	})
}

// bisect returns an n in (a, b] for which above(n) is true and above(n-1) is
// not. It assumes above(b) without calling it.
func bisect(a, b int, above func(int) bool) int {
	for a+1 < b {
		if mid := (a + b) / 2; above(mid) {
			b = mid
		} else {
			a = mid
		}
	}
	return max(a, b)
}

// manifestsAt returns the manifests that revision n put. A read at n also
// returns older ones, which the reader must ignore.
func (w *World) manifestsAt(m *Member, n int) (mfs []Manifest) {
	if w.enabled(manifestsMatchRevision) {
		return m.log[n-1].manifests
	}
	seen := map[int]bool{}
	for i := n; i > 0 && i > n-10; i-- {
		for _, mf := range m.log[i-1].manifests {
			if !seen[mf.name] {
				seen[mf.name] = true
				mfs = append(mfs, mf)
			}
		}
	}
	return mfs
}
