package watch

import (
	"math"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

const (
	// chunkEvents is how many events the sender reads before it checks the
	// queue again.
	chunkEvents = 512
	// noLimit lets catchUp read up to the closed revision.
	noLimit = math.MaxInt64 - 1
	// noRevision is above every revision.
	noRevision = math.MaxInt64
)

// laggards holds the watchers of a stream that catch up from the log.
type laggards struct {
	watchers []*watcher
	index    *index // of watchers
	turn     int    // round-robin position in watchers

	reported  int64 // the lowest needed revision that the hub was last told
	processed int   // items of stream.queuedBehind processed since then
}

// add takes a watcher that has been sent everything below cursor.
func (l *laggards) add(w *watcher, cursor int64) {
	if w.canceled.Load() {
		return
	}
	w.sender.behind, w.sender.cursor, w.sender.place = true, cursor, len(l.watchers)
	l.watchers = append(l.watchers, w)
	l.index.add(w)
}

// remove swaps in the last watcher to take constant time, since very many may
// be removed at once. So a loop that removes must run backward.
func (l *laggards) remove(w *watcher) {
	l.index.remove(w)
	i, last := w.sender.place, len(l.watchers)-1
	l.watchers[i] = l.watchers[last]
	l.watchers[i].sender.place = i
	l.watchers[last] = nil
	l.watchers = l.watchers[:last]
}

// next picks the next watcher, round-robin, that lacks revisions up to limit.
func (l *laggards) next(limit int64) *watcher {
	for range l.watchers {
		l.turn = (l.turn + 1) % len(l.watchers)
		if w := l.watchers[l.turn]; w.sender.cursor <= limit {
			return w
		}
	}
	return nil
}

// firstUnread returns the revision of the first unread event that a watcher
// with a cursor at or above from still needs, or 0.
func (l *laggards) firstUnread(evs []*mergedlog.Event, from int64) int64 {
	for _, ev := range evs {
		lacks := func(w *watcher) bool { return w.lacks(ev, from) }
		if ev.Unread != nil && l.index.wants(ev) && slices.ContainsFunc(l.watchers, lacks) {
			return ev.Rev
		}
	}
	return 0
}

// catchUp reads one chunk of the log, up to limit, from the cursor of a watcher
// that is behind, and delivers it to every watcher that can use it. The
// watchers take turns, so that one far behind does not delay the others.
// catchUp reports whether any watcher needed it.
func (s *stream) catchUp(limit int64) (worked bool, err error) {
	w := s.behind.next(limit)
	if w == nil {
		s.rejoin()
		return false, nil
	}
	from := w.sender.cursor
	if compacted := s.hub.source().CompactedRevision(); from < compacted || s.isCut(w) {
		s.behind.remove(w)
		return true, s.cancelCompacted(w, compacted)
	}
	if w.groupKey != "" && s.hub.hasGroups.Load() && from > s.hub.source().Closed() {
		return s.catchUpGroup(w, limit)
	}
	evs, next, evicted := s.hub.source().Since(from, chunkEvents)
	if evicted {
		floor := s.hub.source().Floor()
		s.setAsideForReplay(func(w *watcher) bool { return w.sender.cursor < floor })
		s.replays.planSoon()
		return true, nil
	}
	evs, next = s.oneChunk(evs, next)
	if next > limit+1 {
		next = limit + 1
	}
	switch at := s.behind.firstUnread(evs, from); {
	case at == from:
		s.replayUnread(evs, from)
		return true, nil
	case at > 0:
		next = min(next, at)
	}
	evs = evs[:len(evs)-len(since(evs, next))]
	if err := s.deliver(s.behind.index, s.behind.watchers, evs, from, next); err != nil {
		return false, err
	}
	if next > s.hub.position.Load() {
		s.rejoin()
	}
	return true, nil
}

// setAsideForReplay moves the matching watchers from s.behind to s.replays.
func (s *stream) setAsideForReplay(which func(w *watcher) bool) {
	for _, w := range slices.Backward(s.behind.watchers) {
		if which(w) {
			s.behind.remove(w)
			s.replays.add(w)
		}
	}
}

// replayUnread replays the watchers that need an unread event at revision from.
func (s *stream) replayUnread(evs []*mergedlog.Event, from int64) {
	for _, ev := range evs {
		if ev.Rev == from && ev.Unread != nil {
			s.setAsideForReplay(func(w *watcher) bool { return w.lacks(ev, from) })
		}
	}
	s.replays.planNow() // the replay is short, and later watchers would need other revisions
}

// lacks reports whether a watcher that is behind still needs an event and has
// its cursor at or above from.
func (w *watcher) lacks(ev *mergedlog.Event, from int64) bool {
	return w.sender.cursor >= from && w.sender.cursor <= ev.Rev && w.keys().Overlaps(ev.Keys())
}

// rejoin syncs the watchers that have caught up with the dispatcher.
func (s *stream) rejoin() {
	if len(s.behind.watchers) > 0 {
		s.hub.join(s)
	}
}

// oneChunk cuts the events below next to about the size of one response. A client
// that does not read keeps them in memory after the log has evicted them.
func (s *stream) oneChunk(evs []*mergedlog.Event, next int64) ([]*mergedlog.Event, int64) {
	n := wholeRevisions(evs, s.hub.opts.MaxRequestBytes)
	if n == len(evs) {
		return evs, next
	}
	return slices.Clone(evs[:n]), evs[n].Rev
}

// deliver sends the events in [from, next) to the watchers of an index whose
// cursor is in that interval, and advances their cursors.
func (s *stream) deliver(x *index, watchers []*watcher, evs []*mergedlog.Event, from, next int64) error {
	for _, g := range x.match(evs) {
		evs := g.take()
		for _, w := range g.watchers {
			if w.sender.cursor < from {
				continue
			}
			if err := s.sendEvents(w, since(evs, w.sender.cursor), next-1); err != nil {
				return err
			}
		}
	}
	for _, w := range watchers {
		if w.sender.cursor >= from {
			w.sender.cursor = max(w.sender.cursor, next)
		}
	}
	return nil
}

// report passes the lowest revision that the stream's watchers need to the hub,
// so that the log retains it.
func (s *stream) report() {
	l, lowest := &s.behind, s.replays.needs()
	for _, w := range l.watchers {
		lowest = min(lowest, w.sender.cursor)
	}
	if l.processed > 0 || lowest != l.reported {
		s.hub.reportBehind(s, lowest, l.processed)
		l.processed, l.reported = 0, lowest
	}
}

// isCut reports whether a watcher that is behind needs a member's events from
// before that member's cut.
func (s *stream) isCut(w *watcher) bool {
	return s.hub.source().CutAbove(w.keys(), w.sender.cursor) > 0
}

// cancelCompacted cancels a watcher that a compaction or a cut has overtaken. It
// reports a revision that neither prevents the next watcher from starting at. As
// in etcd, the id stays in use until the client cancels it, and the header has no
// revision.
func (s *stream) cancelCompacted(w *watcher, compacted int64) error {
	if !w.sender.created || w.sender.dead || w.canceled.Load() {
		return nil
	}
	w.sender.dead = true
	s.hub.remove(w)
	return s.grpc.Send(&pb.WatchResponse{
		Header:          s.hub.header(0),
		WatchId:         w.id,
		Canceled:        true,
		CompactRevision: max(compacted, s.hub.source().CutAbove(w.keys(), max(w.sender.cursor, compacted))),
	})
}
