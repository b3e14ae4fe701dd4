package watch

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// always is a channel that is always ready.
var always = func() chan struct{} {
	c := make(chan struct{})
	close(c)
	return c
}()

// send runs the sender until the stream ends, and returns the stream's status.
func (s *stream) send(broken <-chan error) error {
	ticker := time.NewTicker(s.hub.opts.progressInterval())
	defer ticker.Stop()
	var leaderPoll <-chan time.Time
	if s.leader != nil {
		leaderPoll = time.Tick(leaderPollInterval)
	}
	for {
		busy, err := s.turn()
		if err != nil {
			return s.streamError(err)
		}
		var again <-chan struct{}
		if busy {
			again = always
		}
		select {
		case <-again:
		case <-s.wake:
		case <-s.replayTimer:
			s.replayTimer = nil
			s.planKeyReplays()
			s.startKeyReplays()
			s.startReplays()
		case p := <-s.chunks:
			err = s.handleChunk(p)
		case <-ticker.C:
			s.tick, s.tickRev = true, s.hub.source().Returned()
			s.ticks++
		case <-leaderPoll:
			err = s.checkLeaders()
		case <-s.ctx.Done():
			err = s.ctx.Err()
		case err = <-broken:
		case <-s.hub.stopper.Context().Done():
			err = s.hub.stopError()
		}
		if err != nil {
			return s.streamError(err)
		}
	}
}

// streamError returns etcd's error if the client has gone away, and err
// otherwise.
func (s *stream) streamError(err error) error {
	if errors.Is(s.ctx.Err(), context.Canceled) || errors.Is(err, context.Canceled) {
		return rpctypes.ErrGRPCWatchCanceled
	}
	return err
}

// stopError returns the status of the streams of a hub that has stopped. It
// fails them instead of canceling each watcher, because clientv3 shows a
// stream's error to all watchers but hides the reason of a single cancellation.
func (h *Hub) stopError() error {
	err := h.stopper.Cause()
	if _, ok := status.FromError(err); ok {
		return err
	}
	return status.Error(codes.FailedPrecondition, err.Error())
}

// turn sends the queued items and one chunk for the watchers that are behind.
// It reports whether any are still behind.
func (s *stream) turn() (busy bool, err error) {
	defer s.report()
	// Read this before take, so that the events up to these positions are among
	// the items.
	s.positions = s.hub.positions(s)
	items := s.take()
	for i := range items {
		if err := s.process(&items[i]); err != nil {
			return false, err
		}
	}
	sent := s.lowest(s.positions)
	aligning := s.progressWanted && s.progressDue(sent)
	if aligning {
		err = s.alignAndNotify(sent)
	}
	// Watchers in groups do not wait for the others to align, which may take as
	// long as a member is unavailable.
	if err == nil && (!aligning || s.progressWanted && s.positions.grouped != nil) {
		_, err = s.catchUp(noLimit)
	}
	if err == nil && s.progressWanted && s.positions.grouped != nil {
		err = s.respondEach()
	}
	if err == nil && s.tick {
		err = s.handleTick(min(sent, s.lowest(s.positions)))
	}
	return len(s.behind) > 0, err
}

func (s *stream) process(it *item) (err error) {
	defer s.sent(it)
	if it.control() {
		<-s.responseSlots
	}
	w := it.w
	switch it.kind {
	case itemEvents:
		return s.sendEvents(w, it.events, it.rev)
	case itemBehind:
		s.behindProcessed++
		s.fallBehind(w, it.rev)
		return nil
	case itemCreated:
		w.sender.created = true
		if err = s.grpc.Send(it.resp); err != nil || it.rev == 0 {
			return err
		}
		s.behindProcessed++
		if it.rev < w.compacted {
			// Check this even if the log has not reached it.rev, or the watcher
			// could become synced and never be canceled.
			return s.cancelCompacted(w, w.compacted)
		}
		s.fallBehind(w, it.rev)
		return nil
	case itemCanceled:
		if w.sender.replay != nil {
			w.sender.replay.leave()
		}
		return s.grpc.Send(it.resp)
	case itemProgress:
		if s.progressWanted {
			// A new request must not delay earlier ones, because clients may
			// request progress continually.
			s.nextProgressRev = max(s.nextProgressRev, it.rev)
		} else {
			s.progressWanted, s.progressRev = true, it.rev
		}
		s.progressRequests++
		return nil
	default:
		return s.grpc.Send(it.resp)
	}
}

// sendEvents sends events to a watcher, which then has everything up to rev.
func (s *stream) sendEvents(w *watcher, evs []*mergedlog.Event, rev int64) error {
	for len(evs) > 0 && !w.canceled.Load() && !w.sender.dead {
		n := wholeRevisions(evs, s.hub.opts.MaxRequestBytes)
		upTo := evs[n-1].Rev
		if n == len(evs) {
			upTo = rev
		}
		if own := w.events(evs[:n]); own != nil {
			w.sender.notifyDue, w.sender.returned, w.sender.resumeAfter = false, upTo, own[len(own)-1].Kv.ModRevision
			s.hub.events.Add(uint64(len(own)))
			if err := s.respond(w, &pb.WatchResponse{Header: s.hub.header(upTo), WatchId: w.id, Events: own}); err != nil {
				return err
			}
		}
		evs = evs[n:]
	}
	return nil
}

func (s *stream) respond(w *watcher, r *pb.WatchResponse) error {
	if w.fragment {
		return sendFragments(r, s.hub.opts.MaxRequestBytes, s.grpc.Send)
	}
	return s.grpc.Send(r)
}

// progressDue reports whether the synced watchers, which have everything up to
// sent, are far enough to satisfy the pending progress request. As in etcd, a
// request on a stream without watchers is dropped.
func (s *stream) progressDue(sent int64) bool {
	want, live := s.progressRev, false
	s.eachLive(func(w *watcher) {
		live = true
		want = max(want, w.floor)
	})
	switch {
	case !live:
		s.progressWanted, s.nextProgressRev = false, 0
	case sent < want:
		s.hub.await(s, want)
	default:
		return true
	}
	return false
}

// alignAndNotify brings the watchers that are behind up to sent, where the
// synced ones are, and responds to the progress request at that revision. The
// queue waits meanwhile. Draining it would advance the synced watchers, and on
// a busy log all watchers might never be at one revision.
func (s *stream) alignAndNotify(sent int64) error {
	for worked := true; worked; {
		var err error
		if worked, err = s.catchUp(sent); err != nil {
			return err
		}
	}
	synced := min(sent, s.lowest(s.positions)) // includes the watchers that have just become synced
	rev, returned := synced, s.progressRev
	s.eachLive(func(w *watcher) {
		returned = max(returned, w.floor, w.sender.returned)
		if w.sender.behind {
			rev = min(rev, w.sender.cursor-1)
		}
	})
	switch {
	case rev >= returned:
		s.progressRev, s.nextProgressRev = s.nextProgressRev, 0
		if s.progressWanted = s.progressRev > rev; s.progressWanted {
			s.hub.await(s, s.progressRev)
		}
		// the next notification is no lower, even if watchers join
		s.eachLive(func(w *watcher) { w.sender.notified(rev) })
		return s.grpc.Send(s.progress(clientv3.InvalidWatchID, rev))
	case synced < returned:
		// A watcher that has caught up is ahead of the dispatcher, or one is
		// waiting for an unavailable member.
		s.hub.await(s, returned)
	}
	return nil // a replay is running, and its chunks will wake the sender
}

// eachLive calls f for each watcher whose Created was sent and that is not
// canceled.
func (s *stream) eachLive(f func(w *watcher)) {
	s.scratch = s.snapshot(s.scratch[:0])
	for _, w := range s.scratch {
		if w.sender.created && !w.sender.dead {
			f(w)
		}
	}
	clear(s.scratch)
}

// handleTick sends the periodic progress notifications once the watchers have
// reached tickRev.
func (s *stream) handleTick(sent int64) error {
	if sent >= s.tickRev {
		s.tick = false
		return s.notify()
	}
	s.hub.await(s, s.tickRev)
	if s.positions.grouped == nil {
		return nil
	}
	return s.notify()
}

// respondEach responds to a progress request for each watcher that has reached
// its revision, individually, while other watchers wait for an unavailable
// member.
func (s *stream) respondEach() (err error) {
	s.eachLive(func(w *watcher) {
		st := &w.sender
		at := s.positions.of(w)
		if err != nil || st.behind || st.lastRequest == s.progressRequests || at < max(s.progressRev, w.floor, st.returned) {
			return
		}
		if at >= s.nextProgressRev {
			st.lastRequest = s.progressRequests
		} else if at == st.announced { // it has not advanced, and the latest request needs more
			return
		}
		st.notified(at)
		err = s.grpc.Send(s.progress(w.id, at))
	})
	return err
}

// notify sends progress to the watchers with progress_notify that have had no
// event since the last tick and have reached tickRev. As in etcd, it skips
// watchers that are not synced.
func (s *stream) notify() (err error) {
	s.eachLive(func(w *watcher) {
		st, sent := &w.sender, s.positions.of(w)
		if !w.notify || err != nil || sent < s.tickRev || st.lastTick == s.ticks {
			return
		}
		st.lastTick = s.ticks
		if st.notifyDue && !st.behind && sent >= max(w.floor, st.returned) {
			st.notified(sent)
			err = s.grpc.Send(s.progress(w.id, sent))
		}
		st.notifyDue = true
	})
	return err
}

func (s *stream) progress(id, rev int64) *pb.WatchResponse {
	return &pb.WatchResponse{Header: s.hub.header(rev), WatchId: id}
}
