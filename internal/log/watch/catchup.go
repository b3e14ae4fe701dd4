package watch

import (
	"math"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

const (
	// chunkEvents is how many events the sender reads for the watchers that are behind, before it
	// checks its queue again.
	chunkEvents = 512
	// noLimit is the limit that lets catchUp read all the way to the closed revision.
	noLimit = math.MaxInt64 - 1
	// noRevision is above every revision.
	noRevision = math.MaxInt64
	// maxSparseUnread is the most events that a watcher may have in a chunk, from its first unread
	// event (one without a value in the log) on, for its key to count as rarely written. See
	// setAsideUnread.
	maxSparseUnread = 16
	// reportedPerTurn limits how many watchers stream.report visits, on average, in one iteration
	// of the sender's loop.
	reportedPerTurn = 32
	// skipPause is how long a stream that catches up pauses for each event that none of its
	// watchers needs. Skipping an event takes about a tenth of that time. maxSkipBurst limits the
	// length of a single pause, and also how much of a stream's past idle time counts toward its
	// next pauses. See behindWatchers.skipped.
	skipPause    = time.Microsecond
	maxSkipBurst = 10 * time.Millisecond
)

// behindWatchers holds the watchers of a stream that are behind, and catch up from the log.
type behindWatchers struct {
	watchers []*watcher
	index    *index    // index finds the entries of l.watchers by key.
	turn     int       // round-robin position in watchers
	resume   time.Time // when the next chunk may be read

	reported int64 // reported is the lowest needed revision that the stream last reported to the hub.
	// processed counts the queue items that put a watcher behind (see stream.queuedBehind) and that
	// the sender has processed since its last report to the hub.
	processed int
	turns     int // turns counts the calls of stream.report since it last visited the watchers.
}

// add adds w, unless w is canceled. w must have been sent all its events below the revision cursor.
func (l *behindWatchers) add(w *watcher, cursor int64) {
	if w.canceled.Load() {
		return
	}
	w.sender.behind = true
	w.sender.cursor = cursor
	w.sender.place = len(l.watchers)
	l.watchers = append(l.watchers, w)
	l.index.add(w)
}

// remove removes a watcher by moving the last watcher into its place. That takes constant
// time, which matters because very many may be removed at once. A loop that removes watchers
// must therefore run backward.
func (l *behindWatchers) remove(w *watcher) {
	l.index.remove(w)
	i := w.sender.place
	last := len(l.watchers) - 1
	l.watchers[i] = l.watchers[last]
	l.watchers[i].sender.place = i
	l.watchers[last] = nil
	l.watchers = l.watchers[:last]
}

// next picks the next watcher, round-robin, whose cursor is at or below limit. It returns nil if
// there is none.
func (l *behindWatchers) next(limit int64) *watcher {
	for range l.watchers {
		l.turn = (l.turn + 1) % len(l.watchers)
		if w := l.watchers[l.turn]; w.sender.cursor <= limit {
			return w
		}
	}
	return nil
}

// skipped delays the next chunk in proportion to n, the number of events in the last chunk
// that no watcher needed. Without the pause, watchers that arrive one by one would each scan
// the log alone. With it, the watchers that arrive meanwhile share the next chunks, as in
// etcd.
func (l *behindWatchers) skipped(n int) {
	if earliest := time.Now().Add(-maxSkipBurst); l.resume.Before(earliest) {
		l.resume = earliest
	}
	l.resume = l.resume.Add(time.Duration(n) * skipPause)
	// Limit the accumulated pause. A progress request reads chunks without pausing, and later
	// watchers must not wait for the pauses that it has skipped.
	if latest := time.Now().Add(maxSkipBurst); l.resume.After(latest) {
		l.resume = latest
	}
}

// pause returns how long the next chunk must wait, or 0.
func (l *behindWatchers) pause() time.Duration {
	if len(l.watchers) == 0 {
		return 0
	}
	return max(time.Until(l.resume), 0)
}

// catchUp reads one chunk of the log, up to the revision limit, from the cursor of a watcher that
// is behind. It delivers the chunk to every watcher whose cursor is in it. The watchers take turns
// to start a chunk, so that a watcher that is far behind does not delay the others. worked is false
// if no watcher lacked a revision up to limit.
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
		s.setAsideEvicted(func(w *watcher) bool { return w.sender.cursor < floor })
		return true, nil
	}
	evs, next = s.oneChunk(evs, next)
	next = min(next, limit+1)
	if err := s.deliverLogged(evs, next, func(w *watcher) bool { return w.sender.cursor >= from }); err != nil {
		return false, err
	}
	if next > s.hub.position.Load() {
		s.rejoin()
	}
	return true, nil
}

// setAsideEvicted moves watchers from s.behind to s.replays. The function which selects them. The
// caller has found that the log has evicted their next events.
func (s *stream) setAsideEvicted(which func(w *watcher) bool) {
	for _, w := range slices.Backward(s.behind.watchers) {
		if which(w) {
			s.behind.remove(w)
			s.replays.add(w, noLimit)
		}
	}
	s.replays.planSoon()
}

// deliverLogged sends those of evs that are below the revision next to watchers in s.behind, and
// advances their cursors to next. The function which selects the watchers. A watcher that needs an
// unread event, whose contents the log lacks, gets only the events before it, and is replayed from
// there.
func (s *stream) deliverLogged(evs []*mergedlog.Event, next int64, which func(w *watcher) bool) error {
	evs = before(evs, next)
	unmatched := len(evs)
	for _, g := range s.behind.index.match(evs) {
		evs := g.take()
		unmatched -= len(evs)
		for _, w := range slices.Backward(g.watchers) {
			if !which(w) {
				continue
			}
			own := since(evs, w.sender.cursor)
			end := next
			if i := slices.IndexFunc(own, w.needsContents); i >= 0 {
				end = own[i].Rev
				s.setAsideUnread(w, own[i:], next)
			}
			if err := s.sendEvents(w, before(own, end), end-1); err != nil {
				return err
			}
		}
	}
	s.behind.skipped(max(unmatched, 0))
	for _, w := range s.behind.watchers {
		if which(w) {
			w.sender.cursor = max(w.sender.cursor, next)
		}
	}
	return nil
}

// setAsideUnread moves w to s.replays, because it needs an unread event, whose contents the log
// lacks. own holds the watcher's events, from the first unread event to the end of the chunk. next
// is the revision after the chunk.
//
// Watchers of different single keys do not share a replay, so thousands of replays would each scan
// the rest of the log. The replay of a key with few events therefore ends with this chunk, and its
// watcher then catches up together with the others.
func (s *stream) setAsideUnread(w *watcher, own []*mergedlog.Event, next int64) {
	limit := int64(noLimit)
	if len(own) <= maxSparseUnread {
		limit = next - 1
	}
	s.behind.remove(w)
	w.sender.cursor = own[0].Rev
	s.replays.add(w, limit)
	// Start the replay without the usual delay, because it is short, and later watchers would need
	// other revisions.
	s.replays.planNow()
}

// rejoin hands the watchers that have caught up with the dispatcher back to it, which makes them
// synced.
func (s *stream) rejoin() {
	if len(s.behind.watchers) > 0 {
		s.hub.join(s)
	}
}

// oneChunk truncates evs to about the size of one response. It returns the events that fit, and the
// revision to continue from, which is next if nothing was cut. The limit is needed because a client
// that does not read keeps the chunk in memory, even after the log has evicted its events.
func (s *stream) oneChunk(evs []*mergedlog.Event, next int64) ([]*mergedlog.Event, int64) {
	n := wholeRevisions(evs, s.hub.opts.MaxRequestBytes)
	if n == len(evs) {
		return evs, next
	}
	return slices.Clone(evs[:n]), evs[n].Rev
}

// deliver sends evs, whose revisions are all below next, to the watchers of the replay r, and
// advances their cursors to next.
func (s *stream) deliver(r *replay, evs []*mergedlog.Event, next int64) error {
	for _, g := range r.index.match(evs) {
		evs := g.take()
		for _, w := range g.watchers {
			if err := s.sendEvents(w, since(evs, w.sender.cursor), next-1); err != nil {
				return err
			}
		}
	}
	for _, w := range r.watchers {
		w.sender.cursor = max(w.sender.cursor, next)
	}
	return nil
}

// report tells the hub the lowest revision that the stream's watchers need, so that the log retains
// it. The sender calls report in each iteration of its loop. A report visits all watchers that are
// behind, and each of those watchers can cause an iteration. To avoid quadratic work, most calls do
// nothing while very many watchers are behind. That is safe, because the hub then keeps an earlier,
// lower revision.
func (s *stream) report() {
	l := &s.behind
	l.turns++
	if l.turns*reportedPerTurn < len(l.watchers)+s.replays.waiting() {
		return
	}
	l.turns = 0
	lowest := s.replays.needs()
	for _, w := range l.watchers {
		lowest = min(lowest, w.sender.cursor)
	}
	if l.processed > 0 || lowest != l.reported {
		s.hub.reportBehind(s, lowest, l.processed)
		l.processed = 0
		l.reported = lowest
	}
}

// isCut reports whether w, which is behind, needs events that are gone because a member has since
// been repaired or replaced.
func (s *stream) isCut(w *watcher) bool {
	return s.hub.source().CutAbove(w.keys(), w.sender.cursor) > 0
}

// cancelCompacted cancels a watcher whose events are gone, because of a compaction or because a
// member was repaired or replaced. compacted is the compacted revision. The response's
// CompactRevision is a revision at which a new watcher of the same keys can start. As in etcd, the
// id stays in use until the client cancels it, and the header has no revision.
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
