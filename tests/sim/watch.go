package main

import (
	"slices"
	"sort"
)

// Watcher is a client's watch. It receives every event of its keys from a stamp
// on, ordered by stamp and then by operation.
type Watcher struct {
	keys        Keys
	first, next int64 // it has received the stamps in [first, next)
	joined      bool
	ended       bool
	got         []Event
}

var (
	eventsKeepOrder        = newRule("mOrder", "the events of a stamp are delivered in operation order")
	rangesNeedProof        = newRule("mProof", "the events of a range delete have all arrived only when their source is complete")
	joinsBehindHistory     = newRule("mJoin", "a joining watcher reads history up to the last revision with a stamp below the log's coverage")
	joinsWhenClosed        = newRule("mJoinW", "a joining watcher first waits until the stamps that it needs from history are closed")
	createdProvesNothing   = newRule("mCreated", "the Created response proves nothing for a watcher of the past")
	replaysRequestProgress = newRule("mReplay", "a replay ends with an event at or after its target, or with progress requested on its own stream")
)

// runWatchers is the task that opens and cancels watchers until the faults
// stop.
func (t *Task) runWatchers() {
	w, p := t.w, t.p
	t.wait(false, p.serves)
	for !w.faultFree {
		wt := &Watcher{keys: w.genKeys(p)}
		if t.wait(false, func() bool { return p.closedFor(wt.keys) > 0 || w.faultFree }); p.closedFor(wt.keys) == 0 {
			return
		}
		wt.first = max(p.beginOf(wt.keys)+1, p.closedFor(wt.keys)+1-w.rng.Int63n(30))
		wt.next = wt.first
		p.watchers = append(p.watchers, wt)
		t.join(wt)
		for range w.rng.Intn(3) {
			t.idle()
		}
		if w.coin(0.7) {
			wt.ended = true
		}
	}
}

// beginOf returns the revision at which the log starts for the keys.
func (p *Process) beginOf(keys Keys) (C0 int64) {
	for _, s := range p.streams {
		if p.w.keysOn(s.m.id, keys) != 0 {
			C0 = max(C0, s.C0)
		}
	}
	return C0
}

// genKeys picks a watcher's keys according to the process's watch style.
func (w *World) genKeys(p *Process) (keys Keys) {
	switch p.watchStyle {
	case watchesOne:
		return keysOf(w.rng.Intn(w.keys))
	case watchesAll:
		return w.allKeys()
	}
	for keys == 0 {
		keys = Keys(w.rng.Intn(1 << w.keys))
	}
	return keys
}

// join catches a watcher up from history until the log covers its keys, and
// then attaches it to the log.
func (t *Task) join(wt *Watcher) {
	w, p := t.w, t.p
	for {
		t.wait(false, func() bool { return wt.ended || p.coveredFrom(wt.keys) > 0 })
		from := p.coveredFrom(wt.keys)
		if w.enabled(joinsWhenClosed) {
			t.closed(wt.keys, from-1, false)
		}
		if wt.ended || !t.readUpTo(wt, from) {
			return
		}
		if now := p.coveredFrom(wt.keys); now == from || !w.enabled(lostIsUncovered) {
			break
		}
	}
	wt.joined = true
	p.dispatch()
}

// readUpTo delivers a watcher's events below a stamp from the members' history.
// It returns false if they are compacted.
func (t *Task) readUpTo(wt *Watcher, from int64) bool {
	w, p := t.w, t.p
	var evs []Event
	for _, s := range p.streams {
		if keys := w.keysOn(s.m.id, wt.keys); keys != 0 && wt.next < from {
			some, ok := t.readPast(s, keys, s.lo(wt.next-1), p.historyEnd(s, from-1))
			if !ok {
				p.cancelCompacted(wt)
				return false
			}
			evs = append(evs, some...)
		}
	}
	evs = slices.DeleteFunc(evs, func(e Event) bool { return e.T < wt.next || e.T >= from })
	wt.got = append(wt.got, p.inOrder(evs)...)
	wt.next = max(wt.next, from)
	return true
}

// historyEnd returns the last member revision that a replay up to R must read.
func (p *Process) historyEnd(s *Stream, R int64) int {
	if p.w.enabled(joinsBehindHistory) {
		return s.hi(R)
	}
	n := len(s.sources)
	return s.sources[n-1].from - 1
}

// coveredFrom returns the stamp from which the log has all events of the keys,
// or 0 if some key is not covered.
func (p *Process) coveredFrom(keys Keys) (from int64) {
	for k := range keys.each {
		if p.covered[k] == 0 {
			return 0
		}
		from = max(from, p.covered[k])
	}
	return from
}

// readPast reads the events of keys in the member revisions (lo, hi], with a
// native watcher on a separate connection. ok is false if they are compacted.
func (t *Task) readPast(s *Stream, keys Keys, lo, hi int) (evs []Event, ok bool) {
	w, p := t.w, t.p
	if lo >= hi {
		return nil, true
	}
	src, c := &Source{}, &Conn{m: s.m}
	src.nat = c.watch(&Native{keys: keys, start: lo + 1, handle: func(r Response) {
		src.dead = src.dead || r.compacted > 0
		src.handle(p, r)
	}})
	p.replays = append(p.replays, c)
	for !t.wait(true, func() bool { return src.complete >= hi || src.dead }) {
		c.asked = w.enabled(replaysRequestProgress)
	}
	p.replays = slices.DeleteFunc(p.replays, func(o *Conn) bool { return o == c })
	if src.complete < hi {
		return nil, false
	}
	for _, r := range src.waiting {
		for _, e := range r.evs {
			if r.rev <= hi {
				evs = append(evs, p.stamped(s, r.rev, e))
			}
		}
	}
	return evs, true
}

// dispatch delivers the closed and complete stamps to the attached watchers.
func (p *Process) dispatch() {
	for _, wt := range p.watchers {
		for wt.joined && !wt.ended && wt.next <= p.closedFor(wt.keys) && p.hasArrived(wt, wt.next) {
			wt.got = append(wt.got, p.inOrder(slices.DeleteFunc(slices.Clone(p.evs[wt.next]), func(e Event) bool { return !wt.keys.has(e.key) }))...)
			wt.next++
		}
	}
}

// hasArrived reports whether the log has all of a watcher's events of stamp T.
func (p *Process) hasArrived(wt *Watcher, T int64) bool {
	for _, pl := range p.locations[T] {
		for _, t := range pl.e.touches {
			if p.w.keysOn(pl.s.m.id, t.keys)&wt.keys == 0 {
				continue
			}
			if p.isEvicted(memberRevision{pl.s, pl.rev}, T) {
				return false
			}
			if src := pl.s.sourceAt(pl.rev); src != nil && src.complete >= pl.rev {
				continue
			}
			if t.named && !p.arrived[arrival{pl.s.m.id, pl.rev, t.key()}] || !t.named && p.w.enabled(rangesNeedProof) {
				return false
			}
		}
	}
	return true
}

// key returns the only key of a named touch.
func (t Touch) key() int {
	for k := range t.keys.each {
		return k
	}
	return -1
}

// sourceAt returns the source that supplies a member revision, or nil.
func (s *Stream) sourceAt(rev int) *Source {
	for _, src := range s.sources {
		if src.from > 0 && src.from <= rev && rev < src.until {
			return src
		}
	}
	return nil
}

// inOrder sorts events by stamp, operation and key.
func (p *Process) inOrder(evs []Event) []Event {
	sort.SliceStable(evs, func(i, j int) bool {
		a, b := &evs[i], &evs[j]
		switch {
		case a.T != b.T:
			return a.T < b.T
		case !p.w.enabled(eventsKeepOrder):
			return false
		case a.op != b.op:
			return a.op < b.op
		}
		return a.key < b.key
	})
	return evs
}

// watchersBehind reports whether a watcher whose keys are included has not yet
// received everything that is closed for them.
func (w *World) watchersBehind(include func(keys Keys) bool) bool {
	return slices.ContainsFunc(w.procs, func(p *Process) bool {
		return p.up && slices.ContainsFunc(p.watchers, func(wt *Watcher) bool { return !wt.ended && include(wt.keys) && wt.next <= p.closedFor(wt.keys) })
	})
}
