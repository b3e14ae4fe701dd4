package watch

import (
	"encoding/binary"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// group holds the synced watchers whose keys are on the same subset of members. Groups form while a
// slow or unavailable member keeps the closed revision from advancing. The dispatcher then advances
// each group to the closed revision of its own members, so that its watchers need not wait for the
// other members. The group ends when no member delays the closed revision any more, and the hub's
// position has reached the group's position.
type group struct {
	members memberSet
	// position is the revision up to which events are queued for the group's watchers. It is never
	// below Hub.position.
	position int64
	synced   *index
}

// groupKeyOf returns the key in Hub.groups for a set of members. The key is empty for the set of
// all members, because a watcher that needs all members never joins a group.
func groupKeyOf(members memberSet) string {
	if members.indexes == nil {
		return ""
	}
	name := binary.AppendUvarint(nil, uint64(members.version))
	for _, m := range members.indexes {
		name = binary.AppendUvarint(name, uint64(m))
	}
	return string(name)
}

// route looks up the members that may hold w's keys, and stores them in w. Only the goroutine that
// creates the watcher may call it, or later the stream's sender. Hub.mu must be held, and the
// watcher must not be synced.
func (h *Hub) route(w *watcher) {
	w.members = memberSet{h.source().Version, h.source().MembersOf(w.keys())}
	w.groupKey = groupKeyOf(w.members)
}

// indexOf and positionOf return the index and position of a group, or the hub's own
// index and position if the group is nil.
func (h *Hub) indexOf(g *group) *index {
	if g != nil {
		return g.synced
	}
	return h.synced
}

func (h *Hub) positionOf(g *group) int64 {
	if g != nil {
		return g.position
	}
	return h.position.Load()
}

// closedFor returns the revision up to which events can be delivered to w. That is the overall
// closed revision, except while groups exist, when only the members that hold w's keys count.
func (h *Hub) closedFor(w *watcher) int64 {
	if w.groupKey == "" || !h.hasGroups.Load() {
		return h.source().Closed()
	}
	return max(h.source().Closed(), h.source().ClosedOn(w.members))
}

// formGroups moves the synced watchers that do not need all members into groups, if some members
// are keeping the closed revision from advancing (see Members.Uneven).
func (h *Hub) formGroups() {
	if !h.source().Uneven() {
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.groupable == 0 {
		return
	}
	for _, w := range h.synced.all() {
		if w.groupKey == "" {
			continue
		}
		if h.groups[w.groupKey] == nil {
			h.groups[w.groupKey] = &group{members: w.members, position: h.position.Load(), synced: newIndex()}
			h.hasGroups.Store(true)
			h.groupsCreated.Add(1)
		}
		h.dropLocked(w)
		h.syncLocked(w, w.next)
	}
}

// mergeGroupsLocked ends the groups whose position the hub reaches when it advances to rev, and
// returns their watchers to the hub's index. The caller sets keep while a member still delays the
// closed revision. Only empty groups end then, because the others would form again at once.
func (h *Hub) mergeGroupsLocked(rev int64, keep bool) {
	for name, g := range h.groups {
		if g.position > rev || (keep && g.synced.len() > 0) {
			continue
		}
		ws := g.synced.all()
		for _, w := range ws {
			h.dropLocked(w)
		}
		delete(h.groups, name)
		for _, w := range ws {
			h.syncLocked(w, max(w.next, g.position+1))
		}
	}
	h.hasGroups.Store(len(h.groups) > 0)
}

// carryGroupsLocked keeps the groups from falling behind the hub, which is about to dispatch
// evs and advance to rev. Each group below rev receives the events that it lacks, and
// advances to rev.
func (h *Hub) carryGroupsLocked(evs []*mergedlog.Event, rev int64) {
	for _, g := range h.groups {
		if g.position < rev {
			h.deliverLocked(g.synced, since(evs, g.position+1), rev)
			g.position = rev
		}
	}
}

// stepGroups dispatches one batch of events to every group, and reports whether more events are
// ready.
func (h *Hub) stepGroups() (more bool) {
	if !h.hasGroups.Load() {
		return false
	}
	h.mu.Lock()
	groups := make([]*group, 0, len(h.groups))
	for _, g := range h.groups {
		groups = append(groups, g)
	}
	h.mu.Unlock()
	// The groups can be advanced without holding h.mu throughout, because only the dispatcher
	// advances them.
	for _, g := range groups {
		more = h.stepGroup(g) || more
	}
	return more
}

func (h *Hub) stepGroup(g *group) (more bool) {
	from := g.position + 1
	evs, next, evicted := h.source().SinceOn(g.members, from, dispatchEvents)
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case evicted:
		next = h.source().ClosedOn(g.members) + 1
		for _, w := range g.synced.all() {
			if w.next < next {
				h.fallBehindLocked(w, max(w.next, from))
			}
		}
	case next <= from:
		return false
	default:
		h.deliverLocked(g.synced, evs, next-1)
	}
	g.position = next - 1
	// Wake all waiting streams. Each checks for itself whether its watchers have advanced far
	// enough.
	for s := range h.waiting {
		delete(h.waiting, s)
		s.wakeSender()
	}
	return next <= h.source().ClosedOn(g.members)
}

// positions is a snapshot of the revisions up to which the dispatcher has queued events for a
// stream's synced watchers.
type positions struct {
	groupsCreated int64              // groupsCreated is the value of Hub.groupsCreated when the positions were read.
	position      int64              // the hub's position
	grouped       map[*watcher]int64 // positions of grouped watchers; nil if there were no groups
}

func (r positions) of(w *watcher) int64 {
	if at, ok := r.grouped[w]; ok {
		return at
	}
	return r.position
}

// joined records the position of a watcher that has just become synced.
func (r positions) joined(w *watcher) {
	if r.grouped != nil {
		r.grouped[w] = w.sender.cursor - 1
	}
}

// positions returns the current positions of a stream's synced watchers.
func (h *Hub) positions(s *stream) positions {
	// Load the counter before the positions, so that movedLocked notices any group that forms
	// later.
	groups := h.groupsCreated.Load()
	if !h.hasGroups.Load() {
		return positions{groupsCreated: groups, position: h.position.Load()}
	}
	s.scratch = s.snapshot(s.scratch[:0])
	h.mu.Lock()
	defer h.mu.Unlock()
	r := positions{groups, h.position.Load(), map[*watcher]int64{}}
	for _, w := range s.scratch {
		if w.synced && w.group != nil {
			r.grouped[w] = w.group.position
		}
	}
	clear(s.scratch)
	return r
}

// lowest returns the lowest position in r of the stream's synced watchers that are not canceled, or
// the hub's position if there is no such watcher.
func (s *stream) lowest(r positions) int64 {
	if len(r.grouped) == 0 {
		return r.position
	}
	low := int64(noRevision)
	s.eachLive(func(w *watcher) {
		if !w.sender.behind {
			low = min(low, r.of(w))
		}
	})
	if low == noRevision {
		return r.position
	}
	return low
}

// movedLocked reports whether a group has formed since r was taken, or a watcher that was in
// a group has changed its position or is no longer synced.
func (h *Hub) movedLocked(r positions) bool {
	if h.groupsCreated.Load() != r.groupsCreated {
		return true
	}
	for w, at := range r.grouped {
		if !w.synced || h.positionOf(w.group) != at {
			return true
		}
	}
	return false
}

// catchUpGroup is like catchUp for a watcher whose cursor is above the overall closed revision, but
// behind the position of its group. It reads only the events of the watcher's members, and delivers
// them to all watchers that are behind and need the same members.
func (s *stream) catchUpGroup(w *watcher, limit int64) (worked bool, err error) {
	from := w.sender.cursor
	isPeer := func(o *watcher) bool { return o.groupKey == w.groupKey && o.sender.cursor >= from }
	evs, next, evicted := s.hub.source().SinceOn(w.members, from, chunkEvents)
	if evicted {
		closed := s.hub.closedFor(w)
		s.setAsideEvicted(func(o *watcher) bool { return isPeer(o) && o.sender.cursor <= closed })
		return true, nil
	}
	evs, next = s.oneChunk(evs, next)
	next = min(next, limit+1)
	if next <= from {
		s.rejoin()
		return false, nil
	}
	if err := s.deliverLogged(evs, next, isPeer); err != nil {
		return false, err
	}
	s.rejoin()
	return true, nil
}
