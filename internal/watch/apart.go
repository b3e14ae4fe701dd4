package watch

import (
	"errors"
	"slices"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// lane is for the watchers of some members. While another member is away, the closed revision stands still, but not for
// them: the dispatcher takes them on by what is closed on their members. When the closed revision has come as far, they are with the others again.
type lane struct {
	members  []int
	position int64 // as Hub.position; at or above that
	synced   *index
}

// nameOf names the members that a watcher needs; empty: all of them, and it has no lane.
func nameOf(members []int) string {
	name := make([]byte, 0, 2*len(members))
	for _, m := range members {
		name = append(name, byte(m>>8), byte(m))
	}
	return string(name)
}

// indexOf is the index of a lane's watchers, and positionOf up to where they have everything; nil: of those that have none.
func (h *Hub) indexOf(l *lane) *index {
	if l != nil {
		return l.synced
	}
	return h.synced
}

func (h *Hub) positionOf(l *lane) int64 {
	if l != nil {
		return l.position
	}
	return h.position.Load()
}

// closedFor is up to where a watcher's members are closed, if it has a lane, and else the closed revision.
func (h *Hub) closedFor(w *watcher) int64 {
	if w.lane == "" || !h.parted.Load() {
		return h.src.Closed()
	}
	return max(h.src.Closed(), h.src.ClosedOn(w.members))
}

// part gives lanes to the synced watchers that others' members hold up.
func (h *Hub) part() {
	if !h.src.Stuck() {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.partable == 0 {
		return
	}
	for _, w := range h.synced.all() {
		if w.lane == "" {
			continue
		}
		if h.lanes[w.lane] == nil {
			h.lanes[w.lane] = &lane{members: w.members, position: h.position.Load(), synced: newIndex()}
			h.parted.Store(true)
			h.made.Add(1)
		}
		h.dropLocked(w)
		h.syncLocked(w, w.next)
	}
}

// reuniteLocked ends the lanes that the others are about to pass, on their way to rev.
func (h *Hub) reuniteLocked(rev int64) {
	for name, l := range h.lanes {
		if l.position > rev {
			continue
		}
		ws := l.synced.all()
		for _, w := range ws {
			h.dropLocked(w)
		}
		delete(h.lanes, name)
		for _, w := range ws {
			h.syncLocked(w, max(w.next, l.position+1))
		}
	}
	h.parted.Store(len(h.lanes) > 0)
}

// stepLanes moves every lane on, and says whether there is more to do.
func (h *Hub) stepLanes() (more bool, err error) {
	if !h.parted.Load() {
		return false, nil
	}
	h.mu.Lock()
	lanes := make([]*lane, 0, len(h.lanes))
	for _, l := range h.lanes {
		lanes = append(lanes, l)
	}
	h.mu.Unlock()
	for _, l := range lanes { // only the dispatcher moves them
		further, err := h.stepLane(l)
		if err != nil {
			return false, err
		}
		more = more || further
	}
	return more, nil
}

func (h *Hub) stepLane(l *lane) (more bool, err error) {
	from := l.position + 1
	evs, next, err := h.src.SinceOn(l.members, from, dispatchEvents)
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case errors.Is(err, mergedlog.ErrEvicted):
		next = h.src.ClosedOn(l.members) + 1
		for _, w := range l.synced.all() {
			if w.next < next {
				h.fallBehindLocked(w, max(w.next, from))
			}
		}
	case err != nil:
		return false, err
	case next <= from:
		return false, nil
	default:
		h.deliverLocked(l.synced, evs, next-1)
	}
	l.position = next - 1
	for s := range h.waiting { // they look themselves how far they are
		delete(h.waiting, s)
		s.rouse()
	}
	return next <= h.src.ClosedOn(l.members), nil
}

// reach is up to where the synced watchers of a stream have everything in its queue.
type reach struct {
	lanes    int64              // how many there had been
	position int64              // the hub's
	each     map[*watcher]int64 // of those that were in lanes; nil: there were none
}

func (r reach) of(w *watcher) int64 {
	if at, ok := r.each[w]; ok {
		return at
	}
	return r.position
}

// joined notes up to where a watcher that was behind has everything.
func (r reach) joined(w *watcher) {
	if r.each != nil {
		r.each[w] = w.sender.cursor - 1
	}
}

// reached returns up to where a stream's synced watchers are.
func (h *Hub) reached(s *stream) reach {
	lanes := h.made.Load() // first: what comes later shows
	if !h.parted.Load() {
		return reach{lanes: lanes, position: h.position.Load()}
	}
	s.scratch = s.snapshot(s.scratch[:0])
	h.mu.Lock()
	defer h.mu.Unlock()
	r := reach{lanes, h.position.Load(), map[*watcher]int64{}}
	for _, w := range s.scratch {
		if w.synced && w.in != nil {
			r.each[w] = w.in.position
		}
	}
	clear(s.scratch)
	return r
}

// lowest is up to where all synced watchers that the client knows are.
func (s *stream) lowest(r reach) int64 {
	if len(r.each) == 0 {
		return r.position
	}
	low := int64(none)
	s.eachLive(func(w *watcher) {
		if !w.sender.behind {
			low = min(low, r.of(w))
		}
	})
	if low == none {
		return r.position
	}
	return low
}

// movedLocked reports whether a watcher has come further than a stream's sender has seen, or may have.
func (h *Hub) movedLocked(r reach) bool {
	if h.made.Load() != r.lanes {
		return true
	}
	for w, at := range r.each {
		if !w.synced || h.positionOf(w.in) != at {
			return true
		}
	}
	return false
}

// catchUpApart is catchUp for a watcher that is behind its lane: it reads what its members have, for all who need the same.
func (s *stream) catchUpApart(w *watcher, limit int64) (worked bool, err error) {
	from := w.sender.cursor
	evs, next, err := s.hub.src.SinceOn(w.members, from, pieceEvents)
	switch {
	case errors.Is(err, mergedlog.ErrEvicted):
		s.await(func(o *watcher) bool {
			return o.lane == w.lane && o.sender.cursor >= from && o.sender.cursor <= s.hub.closedFor(w)
		})
		s.replaySoon()
		return true, nil
	case err != nil:
		s.hub.end(s.hub.terminal(err))
		return false, s.finish()
	}
	next = min(next, limit+1)
	if next <= from {
		s.rejoin()
		return false, nil
	}
	var mates []*watcher
	for _, o := range s.behind {
		if o.lane == w.lane && o.sender.cursor >= from {
			mates = append(mates, o)
		}
	}
	for _, o := range mates {
		own := slices.DeleteFunc(slices.Clone(since(evs, o.sender.cursor)), func(ev *mergedlog.Event) bool { return !o.keys().Overlaps(ev.Keys()) })
		if n := slices.IndexFunc(own, func(ev *mergedlog.Event) bool { return ev.Unread != nil }); n >= 0 {
			s.await(func(b *watcher) bool { return b == o })
			s.gathering = now
			continue
		}
		own = own[:len(own)-len(since(own, next))]
		if err := s.sendEvents(o, own, next-1); err != nil {
			return false, err
		}
		o.sender.cursor = max(o.sender.cursor, next)
	}
	s.rejoin()
	return true, nil
}
