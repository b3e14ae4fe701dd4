package watch

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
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

// send runs the sender until the stream ends, and returns the stream's status. broken delivers the
// error of the goroutine that receives the client's requests.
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
		var resume <-chan time.Time
		if pause := s.behind.pause(); pause > 0 {
			resume = time.After(pause)
		} else if busy {
			again = always
		}
		select {
		case <-again:
		case <-resume:
		case <-s.wake:
		case <-s.replays.due:
			s.replays.plan()
		case p := <-s.replays.chunks:
			err = s.handleChunk(p)
		case <-ticker.C:
			s.progress.tick(s.hub.source().Returned())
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

// turn is one iteration of the sender's loop. It sends the queued items, one chunk for the watchers
// that are behind, and the progress notifications that are due. busy is true if any watchers are
// still behind.
func (s *stream) turn() (busy bool, err error) {
	defer s.report()
	// Read the positions before taking the items, so that all events up to these positions
	// are among the items or already sent.
	s.positions = s.hub.positions(s)
	items := s.take()
	for i := range items {
		if err := s.process(&items[i]); err != nil {
			return false, err
		}
	}
	sent := s.lowest(s.positions)
	aligning := s.progress.wanted && s.progressDue(sent)
	if aligning {
		err = s.alignAndNotify(sent)
	}
	// A pending progress request needs all watchers at one revision, so do not let the watchers
	// that are behind catch up beyond that revision. The exception is while groups exist, because
	// the request may then stay pending for as long as a member is unavailable.
	mayCatchUp := !aligning || (s.progress.wanted && s.positions.grouped != nil)
	if err == nil && mayCatchUp && s.behind.pause() == 0 {
		_, err = s.catchUp(noLimit)
	}
	if err == nil && s.progress.wanted && s.positions.grouped != nil {
		err = s.respondEach()
	}
	if err == nil && s.progress.tickDue {
		err = s.handleTick(min(sent, s.lowest(s.positions)))
	}
	return len(s.behind.watchers) > 0, err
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
		s.behind.processed++
		s.behind.add(w, it.rev)
		return nil
	case itemCreated:
		w.sender.created = true
		if err = s.grpc.Send(it.resp); err != nil || it.rev == 0 {
			return err
		}
		s.behind.processed++
		if it.rev < w.compacted {
			// The start revision is compacted, so cancel the watcher now, even if the log has not
			// reached it.rev. Otherwise the watcher could become synced and never be canceled.
			return s.cancelCompacted(w, w.compacted)
		}
		s.behind.add(w, it.rev)
		return nil
	case itemCanceled:
		if w.sender.replay != nil {
			w.sender.replay.leave()
		}
		return s.grpc.Send(it.resp)
	case itemProgress:
		s.progress.request(it.rev)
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
			w.sender.notifyDue = false
			w.sender.returned = upTo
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
