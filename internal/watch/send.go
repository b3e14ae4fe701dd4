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
	for {
		busy, err := s.turn()
		if err != nil {
			return s.ending(err)
		}
		var again <-chan struct{}
		if busy {
			again = always
		}
		select {
		case <-again:
		case <-s.wake:
		case <-s.gathering:
			s.gathering = nil
			s.groupKeys()
			s.startKeys()
			s.startReplays()
		case p := <-s.pieces:
			err = s.replayed(p)
		case <-ticker.C:
			s.tick, s.tickRev = true, s.hub.src.Told()
			s.ticks++
		case <-s.ctx.Done():
			err = s.ctx.Err()
		case err = <-broken:
		case <-s.hub.done:
			err = s.finish()
		}
		if err != nil {
			return s.ending(err)
		}
	}
}

// streamError returns etcd's error if the client has gone away, and err
// otherwise.
func (s *stream) ending(err error) error {
	if errors.Is(s.ctx.Err(), context.Canceled) || errors.Is(err, context.Canceled) {
		return rpctypes.ErrGRPCWatchCanceled
	}
	return err
}

// errOvertaken ends the streams of a log that compaction has overtaken. The log
// is reopened, and clients reconnect and resume each watcher.
var errOvertaken = status.Error(codes.Unavailable, "metaetcd: compaction overtook the log, which is being reopened")

// finish ends the stream because the hub has ended. It fails the stream instead
// of canceling each watcher, because clientv3 shows a stream's error to all
// watchers but hides the reason of a single cancellation. After a compaction,
// it first cancels the watchers that were overtaken; the others can resume.
func (s *stream) finish() error {
	err := s.hub.err
	if compacted, ok := errors.AsType[*CompactedError](err); ok {
		var failed error
		s.eachLive(func(w *watcher) {
			if failed == nil && max(w.floor, w.sender.resumes+1) < compacted.Rev {
				failed = s.overtaken(w, compacted.Rev)
			}
		})
		if failed != nil {
			return failed
		}
		return errOvertaken
	}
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
	s.reached = s.hub.reached(s)
	items := s.take()
	for i := range items {
		if err := s.process(&items[i]); err != nil {
			return false, err
		}
	}
	sent := s.lowest(s.reached)
	gathered := s.asked && s.progressDue(sent)
	if gathered {
		err = s.gather(sent)
	}
	// Watchers in groups do not wait for the others to align, which may take as
	// long as a member is unavailable.
	if err == nil && (!gathered || s.asked && s.reached.each != nil) {
		_, err = s.catchUp(noLimit)
	}
	if err == nil && s.asked && s.reached.each != nil {
		err = s.answerEach()
	}
	if err == nil && s.tick {
		err = s.ticked(min(sent, s.lowest(s.reached)))
	}
	return len(s.behind) > 0, err
}

func (s *stream) process(it *item) (err error) {
	defer s.sent(it)
	if it.control() {
		<-s.room
	}
	w := it.w
	switch it.kind {
	case itemEvents:
		return s.sendEvents(w, it.events, it.rev)
	case itemBehind:
		s.taken++
		s.fallBehind(w, it.rev)
		return nil
	case itemCreated:
		w.sender.created = true
		if err = s.grpc.Send(it.resp); err != nil || it.rev == 0 {
			return err
		}
		s.taken++
		if it.rev < w.bare {
			// Check this even if the log has not reached it.rev, or the watcher
			// could become synced and never be canceled.
			return s.overtaken(w, w.bare)
		}
		s.fallBehind(w, it.rev)
		return nil
	case itemCanceled:
		if w.sender.replay != nil {
			w.sender.replay.leave()
		}
		return s.grpc.Send(it.resp)
	case itemProgress:
		if s.asked {
			// A new request must not delay earlier ones, because clients may
			// request progress continually.
			s.askedNext = max(s.askedNext, it.rev)
		} else {
			s.asked, s.askedRev = true, it.rev
		}
		s.asks++
		return nil
	default:
		return s.grpc.Send(it.resp)
	}
}

// sendEvents sends events to a watcher, which then has everything up to rev.
func (s *stream) sendEvents(w *watcher, evs []*mergedlog.Event, rev int64) error {
	for len(evs) > 0 && !w.gone.Load() && !w.sender.dead {
		n := wholeRevisions(evs, s.hub.opts.MaxRequestBytes)
		upTo := evs[n-1].Rev
		if n == len(evs) {
			upTo = rev
		}
		if own := w.events(evs[:n]); own != nil {
			w.sender.notifyDue, w.sender.told, w.sender.resumes = false, upTo, own[len(own)-1].Kv.ModRevision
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
	want, live := s.askedRev, false
	s.eachLive(func(w *watcher) {
		live = true
		want = max(want, w.floor)
	})
	switch {
	case !live:
		s.asked, s.askedNext = false, 0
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
func (s *stream) gather(sent int64) error {
	for worked := true; worked; {
		var err error
		if worked, err = s.catchUp(sent); err != nil {
			return err
		}
	}
	synced := min(sent, s.lowest(s.reached)) // includes the watchers that have just become synced
	rev, told := synced, s.askedRev
	s.eachLive(func(w *watcher) {
		told = max(told, w.floor, w.sender.told)
		if w.sender.behind {
			rev = min(rev, w.sender.cursor-1)
		}
	})
	switch {
	case rev >= told:
		s.askedRev, s.askedNext = s.askedNext, 0
		if s.asked = s.askedRev > rev; s.asked {
			s.hub.await(s, s.askedRev)
		}
		// the next notification is no lower, even if watchers join
		s.eachLive(func(w *watcher) { w.sender.notified(rev) })
		return s.grpc.Send(s.progress(clientv3.InvalidWatchID, rev))
	case synced < told:
		// A watcher that has caught up is ahead of the dispatcher, or one is
		// waiting for an unavailable member.
		s.hub.await(s, told)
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
func (s *stream) ticked(sent int64) error {
	if sent >= s.tickRev {
		s.tick = false
		return s.notify()
	}
	s.hub.await(s, s.tickRev)
	if s.reached.each == nil {
		return nil
	}
	return s.notify()
}

// respondEach responds to a progress request for each watcher that has reached
// its revision, individually, while other watchers wait for an unavailable
// member.
func (s *stream) answerEach() (err error) {
	s.eachLive(func(w *watcher) {
		st := &w.sender
		at := s.reached.of(w)
		if err != nil || st.behind || st.answered == s.asks || at < max(s.askedRev, w.floor, st.told) {
			return
		}
		if at >= s.askedNext {
			st.answered = s.asks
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
		st, sent := &w.sender, s.reached.of(w)
		if !w.notify || err != nil || sent < s.tickRev || st.ticked == s.ticks {
			return
		}
		st.ticked = s.ticks
		if st.notifyDue && !st.behind && sent >= max(w.floor, st.told) {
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
