package watch

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// progress holds the progress notifications that a stream owes its client:
// those that it has requested, and the periodic ones.
type progress struct {
	wanted bool  // wanted is true while a progress request awaits its response.
	rev    int64 // lowest revision that satisfies the pending request
	// nextRev is the lowest revision that satisfies the requests that arrived after the pending
	// request, or 0 if there are none.
	nextRev  int64
	requests int // number of requests so far

	tickDue bool  // the progress interval has passed
	tickRev int64 // tickRev is the revision that the periodic notifications must reach; see tick.
	ticks   int   // number of intervals so far
}

// request records a progress request. rev is the highest revision that the process had
// returned when the request arrived, and the response must reach it. A new request does not
// raise the revision of a pending one, because a client that requests progress continually
// might then never get a response.
func (p *progress) request(rev int64) {
	if p.wanted {
		p.nextRev = max(p.nextRev, rev)
	} else {
		p.wanted = true
		p.rev = rev
	}
	p.requests++
}

// notified records that a response at rev was sent. The later requests become pending,
// unless rev satisfies them too.
func (p *progress) notified(rev int64) {
	p.wanted = p.nextRev > rev
	p.rev = p.nextRev
	p.nextRev = 0
}

// tick records that the progress interval has passed. rev is the highest revision that the
// process has returned, and the periodic notifications must reach it.
func (p *progress) tick(rev int64) {
	p.tickDue = true
	p.tickRev = rev
	p.ticks++
}

// progressDue reports whether the synced watchers, which have been sent everything up to the
// revision sent, are far enough to satisfy the pending progress request. If they are not, it has
// the sender woken when they are. As in etcd, a request on a stream without watchers is dropped.
func (s *stream) progressDue(sent int64) bool {
	want := s.progress.rev
	live := false
	s.eachLive(func(w *watcher) {
		live = true
		want = max(want, w.floor)
	})
	switch {
	case !live:
		s.progress.wanted = false
		s.progress.nextRev = 0
	case sent < want:
		s.hub.await(s, want)
	default:
		return true
	}
	return false
}

// alignAndNotify answers the pending progress request. One response applies to all watchers of the
// stream, so it first delivers to the watchers that are behind their events up to sent, the
// revision that the synced watchers have reached. It does not process the queue meanwhile. That
// would advance the synced watchers, and on a busy log all watchers might never be at the same
// revision.
func (s *stream) alignAndNotify(sent int64) error {
	for worked := true; worked; {
		var err error
		if worked, err = s.catchUp(sent); err != nil {
			return err
		}
	}
	// Read the lowest position again, to include the watchers that catchUp has just synced.
	synced := min(sent, s.lowest(s.positions))
	rev := synced
	returned := s.progress.rev
	s.eachLive(func(w *watcher) {
		returned = max(returned, w.floor, w.sender.returned)
		if w.sender.behind {
			rev = min(rev, w.sender.cursor-1)
		}
	})
	switch {
	case rev >= returned:
		s.progress.notified(rev)
		if s.progress.wanted {
			s.hub.await(s, s.progress.rev)
		}
		// Record rev for each watcher, so that the next notification is no lower, even if
		// new watchers join.
		s.eachLive(func(w *watcher) { w.sender.notified(rev) })
		return s.sendProgress(clientv3.InvalidWatchID, rev)
	case synced < returned:
		// Wait for the dispatcher to advance. Either a watcher that has caught up is ahead of the
		// dispatcher, or a watcher is waiting for an unavailable member.
		s.hub.await(s, returned)
	}
	return nil // The response is not due yet. If a replay is running, its chunks will wake the sender.
}

// handleTick sends the periodic progress notifications once sent, the revision that all synced
// watchers have reached, is at least progress.tickRev. While groups exist, it notifies the watchers
// that have reached that revision without waiting for the others.
func (s *stream) handleTick(sent int64) error {
	if sent >= s.progress.tickRev {
		s.progress.tickDue = false
		return s.notify()
	}
	s.hub.await(s, s.progress.tickRev)
	if s.positions.grouped == nil {
		return nil
	}
	return s.notify()
}

// respondEach answers a progress request with a separate notification for each watcher that
// has reached the request's revision. The sender uses it while other watchers wait for an
// unavailable member, which prevents a notification for the whole stream.
func (s *stream) respondEach() (err error) {
	s.eachLive(func(w *watcher) {
		st := &w.sender
		at := s.positions.of(w)
		answered := st.lastRequest == s.progress.requests
		reached := at >= max(s.progress.rev, w.floor, st.returned)
		if err != nil || st.behind || answered || !reached {
			return
		}
		if at >= s.progress.nextRev {
			st.lastRequest = s.progress.requests
		} else if at == st.announced { // Do not repeat the last notification.
			return
		}
		st.notified(at)
		err = s.sendProgress(w.id, at)
	})
	return err
}

// notify sends a periodic progress notification to each watcher with progress_notify that has had
// no event during the last interval, and has reached progress.tickRev. As in etcd, it skips
// watchers that are not synced.
func (s *stream) notify() (err error) {
	s.eachLive(func(w *watcher) {
		st := &w.sender
		sent := s.positions.of(w)
		if !w.notify || err != nil || sent < s.progress.tickRev || st.lastTick == s.progress.ticks {
			return
		}
		st.lastTick = s.progress.ticks
		if st.notifyDue && !st.behind && sent >= max(w.floor, st.returned) {
			st.notified(sent)
			err = s.sendProgress(w.id, sent)
		}
		st.notifyDue = true
	})
	return err
}

func (s *stream) sendProgress(id, rev int64) error {
	return s.grpc.Send(&pb.WatchResponse{Header: s.hub.header(rev), WatchId: id})
}
