package watch

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

const (
	// maxReplays and maxKeyReplays limit a stream's concurrent replays of
	// ranges and of single keys.
	maxReplays, maxKeyReplays = 4, 64
	// replayDelay is how long a replay waits for more watchers that need
	// similar history. They tend to arrive together, and separate replays would
	// take longer.
	replayDelay = 10 * time.Millisecond
	// nearDivisor decides which watchers share a replay: those whose cursor is
	// in its first 1/nearDivisor. They have to wait while the revisions before
	// their cursor are read.
	nearDivisor = 4
	// The pause after a failed replay doubles from minReplayPause to
	// maxReplayPause.
	minReplayPause = 50 * time.Millisecond
	maxReplayPause = 2 * time.Second
)

// replay is one read of history, for the watchers of a stream that lack about
// the same revisions or watch the same single key. The sender owns all fields
// except those that stream.read uses.
type replay struct {
	keys      []keyspace.Range // the watchers' ranges
	singleKey bool             // it uses History.ReplayKey
	from, to  int64
	stop      context.CancelFunc

	watchers []*watcher
	index    *index // of watchers
	live     int    // watchers that are not canceled
}

// chunk is what a replay passes to the sender: events with revisions below
// next, or the end of the replay.
type chunk struct {
	replay   *replay
	events   []*mergedlog.Event
	next     int64
	done     bool
	fallback bool // with done: the key must be replayed as a range
	err      *history.CompactedError
}

// awaitReplay sets aside the watchers below the log's floor and schedules a
// replay for them.
func (s *stream) awaitReplay(floor int64) {
	s.setAsideForReplay(func(w *watcher) bool { return w.sender.cursor < floor })
	s.replaySoon()
}

// replayUnread sets aside the watchers that need an unread event at revision
// from, and schedules an immediate replay.
func (s *stream) replayUnread(evs []*mergedlog.Event, from int64) {
	for _, ev := range evs {
		if ev.Rev == from && ev.Unread != nil {
			s.setAsideForReplay(func(w *watcher) bool { return w.lacks(ev, from) })
		}
	}
	s.replayTimer = immediately // the replay is short, and later watchers would need other revisions
}

// immediately is a timer channel that is always ready.
var immediately = func() <-chan time.Time {
	c := make(chan time.Time)
	close(c)
	return c
}()

// setAsideForReplay queues the matching watchers in s.behind for a replay.
func (s *stream) setAsideForReplay(which func(w *watcher) bool) {
	for _, w := range slices.Backward(s.behind) {
		// backward, because setAside swaps in the last watcher
		if !which(w) {
			continue
		}
		s.setAside(w)
		if w.keys().Single() {
			s.keyWaiters = append(s.keyWaiters, w)
		} else {
			s.rangeWaiters = append(s.rangeWaiters, w)
		}
	}
}

// replaySoon schedules replays to start after replayDelay.
func (s *stream) replaySoon() {
	if s.replayTimer == nil {
		s.replayTimer = time.After(replayDelay)
	}
}

// startKeyReplays starts waiting single-key replays, up to maxKeyReplays.
func (s *stream) startKeyReplays() {
	for len(s.keyReplays) > 0 && s.runningKeyReplays < maxKeyReplays {
		r := s.keyReplays[0]
		s.keyReplays[0], s.keyReplays = nil, s.keyReplays[1:]
		if r.live > 0 {
			s.runningKeyReplays++
			s.start(r)
		}
	}
}

// startReplays starts waiting range replays, up to maxReplays.
func (s *stream) startReplays() {
	for len(s.replays)-s.runningKeyReplays < maxReplays {
		r := s.nextReplay()
		if r == nil {
			return
		}
		s.start(r)
	}
}

func (s *stream) start(r *replay) {
	ctx, stop := context.WithCancel(s.ctx)
	r.stop = stop
	s.replays[r] = struct{}{}
	s.reading.Go(func() {
		defer stop()
		s.read(ctx, r)
	})
}

// planKeyReplays creates one replay for each key with waiting single-key
// watchers.
func (s *stream) planKeyReplays() {
	of := map[string]*replay{}
	for _, w := range s.keyWaiters {
		if w.canceled.Load() {
			continue
		}
		r := of[string(w.key)]
		if r == nil {
			r = &replay{singleKey: true, from: w.sender.cursor, to: s.replayTo(w), index: newIndex()}
			of[string(w.key)] = r
			s.keyReplays = append(s.keyReplays, r)
		}
		r.from = min(r.from, w.sender.cursor)
		r.add(w)
	}
	clear(s.keyWaiters)
	s.keyWaiters = s.keyWaiters[:0]
}

// replayTo returns the revision up to which a watcher is replayed. Events in
// memory are left to the log, unless the watcher is waiting for unread ones.
func (s *stream) replayTo(w *watcher) int64 {
	if to := s.hub.source().ReplayTo(); to >= w.sender.cursor {
		return to
	}
	return s.hub.closedFor(w)
}

// nextReplay creates a replay for the waiting watcher with the lowest cursor
// and all others near it. It returns nil if none is waiting.
func (s *stream) nextReplay() *replay {
	var first *watcher
	for _, w := range s.rangeWaiters {
		if !w.canceled.Load() && (first == nil || w.sender.cursor < first.sender.cursor) {
			first = w
		}
	}
	if first == nil {
		s.rangeWaiters = nil
		return nil
	}
	from := first.sender.cursor
	r := &replay{from: from, to: s.replayTo(first), index: newIndex()}
	aboveClosed := r.to > s.hub.source().Closed() // revisions above Closed are closed only for first's group
	near := from + max((r.to-from)/nearDivisor, chunkEvents)
	left := s.rangeWaiters[:0]
	for _, w := range s.rangeWaiters {
		switch {
		case w.canceled.Load():
		case w.sender.cursor <= near && (!aboveClosed || w.groupKey == first.groupKey):
			r.add(w)
		default:
			left = append(left, w)
		}
	}
	clear(s.rangeWaiters[len(left):])
	s.rangeWaiters = left
	return r
}

func (r *replay) add(w *watcher) {
	r.keys = append(r.keys, w.keys())
	w.sender.replay = r
	r.index.add(w)
	r.watchers = append(r.watchers, w)
	r.live++
}

// leave records that a watcher was canceled, and stops the replay if it was the
// last.
func (r *replay) leave() {
	if r.live--; r.live == 0 && r.stop != nil {
		r.stop()
	}
}

// read reads history and passes it to the sender in chunks, at the sender's
// pace.
func (s *stream) read(ctx context.Context, r *replay) {
	var evs []*mergedlog.Event
	bytes, from := 0, r.from
	flush := func() error {
		if len(evs) == 0 {
			return nil
		}
		p := chunk{replay: r, events: evs, next: from}
		evs, bytes = nil, 0
		return s.sendChunk(p)
	}
	outage := &s.hub.outage
	recovered := func() {
		if outage.End(r) {
			s.hub.opts.Logger.Info("history can be read again")
		}
	}
	defer outage.End(r)
	for pause := minReplayPause; ; {
		src, fallback := s.hub.source(), false
		err := r.run(ctx, src, from, &fallback, func(more []*mergedlog.Event) error {
			if len(more) == 0 {
				return nil
			}
			recovered()
			evs, from = append(evs, more...), more[len(more)-1].Rev+1
			if bytes += int(sizeAll(more)); len(evs) < chunkEvents && bytes < s.hub.opts.MaxRequestBytes {
				return nil
			}
			return flush()
		})
		if flush() != nil {
			return // the stream has ended
		}
		compacted, overtaken := errors.AsType[*history.CompactedError](err)
		if err == nil || ctx.Err() != nil || overtaken {
			if err == nil {
				recovered()
			}
			// A stopped replay also reports its end, because the sender counts
			// running replays.
			_ = s.sendChunk(chunk{replay: r, next: r.to + 1, done: true, fallback: fallback, err: compacted})
			return
		}
		if src.ctx.Err() == nil && outage.Begin(r) {
			s.hub.opts.Logger.Warn("reading history for a watch failed; retrying", zap.Int64("revision", from), zap.Error(err))
		}
		select {
		case <-time.After(pause):
			pause = min(2*pause, maxReplayPause)
		case <-src.replaced:
		case <-ctx.Done():
		}
	}
}

// run reads from the source. It sets fallback if a single key must be
// replayed as a range.
func (r *replay) run(ctx context.Context, src History, from int64, fallback *bool, fn func([]*mergedlog.Event) error) error {
	if !r.singleKey {
		return src.Replay(ctx, keyspace.SetOf(r.keys...), from, r.to, fn)
	}
	ok, err := src.ReplayKey(ctx, r.keys[0].Key, from, r.to, fn)
	*fallback = !ok && err == nil
	return err
}

// sendChunk passes a chunk to the sender, unless the stream ends first.
func (s *stream) sendChunk(p chunk) error {
	select {
	case s.chunks <- p:
		return nil
	case <-s.ctx.Done():
		return s.ctx.Err()
	}
}

// handleChunk processes a chunk of a replay in the sender.
func (s *stream) handleChunk(p chunk) error {
	r := p.replay
	if !p.done {
		return s.deliver(r.index, r.watchers, p.events, r.from, p.next)
	}
	delete(s.replays, r)
	if r.singleKey {
		s.runningKeyReplays--
	}
	for _, w := range r.watchers {
		w.sender.replay = nil
		r.index.remove(w)
		switch {
		case w.canceled.Load():
			continue
		case p.fallback: // replay it with the ranges instead
			s.rangeWaiters = append(s.rangeWaiters, w)
			continue
		case p.err == nil:
			w.sender.cursor = max(w.sender.cursor, p.next)
		case w.sender.cursor < max(p.err.Rev, s.hub.source().CompactedRevision()):
			if err := s.cancelCompacted(w, max(p.err.Rev, s.hub.source().CompactedRevision())); err != nil {
				return err
			}
			continue
		}
		s.fallBehind(w, w.sender.cursor)
	}
	switch {
	case p.fallback:
		s.replaySoon()
	case !r.singleKey:
		s.startReplays()
	}
	s.startKeyReplays()
	return nil
}
