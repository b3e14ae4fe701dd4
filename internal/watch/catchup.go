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

// fallBehind makes the sender serve a watcher that has been sent everything
// below cursor.
func (s *stream) fallBehind(w *watcher, cursor int64) {
	if w.canceled.Load() {
		return
	}
	w.sender.behind, w.sender.cursor, w.sender.place = true, cursor, len(s.behind)
	s.behind = append(s.behind, w)
	s.lagging.add(w)
}

// caughtUp removes a watcher from s.lagging. The caller removes it from
// s.behind.
func (s *stream) caughtUp(w *watcher) {
	s.lagging.remove(w)
	w.sender.behind = false
}

// setAside removes a watcher from s.lagging and s.behind, although it is still
// behind. It swaps in the last watcher to take constant time, since very many
// may be set aside at once.
func (s *stream) setAside(w *watcher) {
	s.lagging.remove(w)
	i, last := w.sender.place, len(s.behind)-1
	s.behind[i] = s.behind[last]
	s.behind[i].sender.place = i
	s.behind[last] = nil
	s.behind = s.behind[:last]
}

// catchUp reads one chunk of the log, up to limit, from the cursor of a watcher
// that is behind, and delivers it to every watcher that can use it. The
// watchers take turns, so that one far behind does not delay the others.
// catchUp reports whether any watcher needed it.
func (s *stream) catchUp(limit int64) (worked bool, err error) {
	w := s.nextBehind(limit)
	if w == nil {
		s.rejoin()
		return false, nil
	}
	from := w.sender.cursor
	if compacted := s.hub.source().CompactedRevision(); from < compacted {
		s.setAside(w)
		return true, s.cancelCompacted(w, compacted)
	}
	if w.groupKey != "" && s.hub.hasGroups.Load() && from > s.hub.source().Closed() {
		return s.catchUpGroup(w, limit)
	}
	evs, next, evicted := s.hub.source().Since(from, chunkEvents)
	if evicted {
		s.awaitReplay(s.hub.source().Floor())
		return true, nil
	}
	if next > limit+1 {
		next = limit + 1
	}
	switch at := s.firstUnread(evs, from); {
	case at == from:
		s.replayUnread(evs, from)
		return true, nil
	case at > 0:
		next = min(next, at)
	}
	evs = evs[:len(evs)-len(since(evs, next))]
	if err := s.deliver(s.lagging, s.behind, evs, from, next); err != nil {
		return false, err
	}
	if next > s.hub.position.Load() {
		s.rejoin()
	}
	return true, nil
}

// firstUnread returns the revision of the first unread event that a watcher
// with a cursor at or above from still needs, or 0.
func (s *stream) firstUnread(evs []*mergedlog.Event, from int64) int64 {
	for _, ev := range evs {
		if ev.Unread != nil && s.lagging.wants(ev) && slices.ContainsFunc(s.behind, func(w *watcher) bool { return w.lacks(ev, from) }) {
			return ev.Rev
		}
	}
	return 0
}

// lacks reports whether a watcher that is behind still needs an event and has
// its cursor at or above from.
func (w *watcher) lacks(ev *mergedlog.Event, from int64) bool {
	return w.sender.cursor >= from && w.sender.cursor <= ev.Rev && w.keys().Overlaps(ev.Keys())
}

// nextBehind picks the next watcher, round-robin, that lacks revisions up to
// limit.
func (s *stream) nextBehind(limit int64) *watcher {
	for range s.behind {
		s.behindTurn = (s.behindTurn + 1) % len(s.behind)
		if w := s.behind[s.behindTurn]; w.sender.cursor <= limit {
			return w
		}
	}
	return nil
}

// rejoin syncs the watchers that have caught up with the dispatcher.
func (s *stream) rejoin() {
	if len(s.behind) > 0 {
		s.behind = s.hub.join(s, s.behind)
	}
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
	lowest := int64(noRevision)
	for _, w := range s.behind {
		lowest = min(lowest, w.sender.cursor)
	}
	for _, waiting := range [][]*watcher{s.rangeWaiters, s.keyWaiters} {
		for _, w := range waiting {
			if !w.canceled.Load() {
				lowest = min(lowest, w.sender.cursor)
			}
		}
	}
	for r := range s.replays {
		lowest = min(lowest, r.to+1)
	}
	for _, r := range s.keyReplays {
		lowest = min(lowest, r.to+1)
	}
	if s.behindProcessed > 0 || lowest != s.reported {
		s.hub.reportBehind(s, lowest, s.behindProcessed)
		s.behindProcessed, s.reported = 0, lowest
	}
}

// cancelCompacted cancels a watcher that compaction has overtaken. As in etcd,
// its id stays in use until the client cancels it, and the header has no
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
		CompactRevision: compacted,
	})
}
