package watch

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// progress holds the progress notifications that a stream owes its client:
// those that it has requested, and the periodic ones.
type progress struct {
	wanted   bool  // a request is pending
	rev      int64 // lowest revision that satisfies it
	nextRev  int64 // the same for later requests; 0 if there are none
	requests int   // number of requests so far

	tickDue bool  // the progress interval has passed
	tickRev int64 // the returned revision at that time
	ticks   int   // number of intervals so far
}

// request records a request that arrived when rev had been returned. It must
// not delay earlier ones, because clients may request progress continually.
func (p *progress) request(rev int64) {
	if p.wanted {
		p.nextRev = max(p.nextRev, rev)
	} else {
		p.wanted, p.rev = true, rev
	}
	p.requests++
}

// notified records a response at rev. It may not satisfy the later requests.
func (p *progress) notified(rev int64) {
	p.wanted, p.rev, p.nextRev = p.nextRev > rev, p.nextRev, 0
}

// tick records that an interval has passed when rev had been returned.
func (p *progress) tick(rev int64) {
	p.tickDue, p.tickRev = true, rev
	p.ticks++
}

// progressDue reports whether the synced watchers, which have everything up to
// sent, are far enough to satisfy the pending progress request. As in etcd, a
// request on a stream without watchers is dropped.
func (s *stream) progressDue(sent int64) bool {
	want, live := s.progress.rev, false
	s.eachLive(func(w *watcher) {
		live = true
		want = max(want, w.floor)
	})
	switch {
	case !live:
		s.progress.wanted, s.progress.nextRev = false, 0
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
	rev, returned := synced, s.progress.rev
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
		// the next notification is no lower, even if watchers join
		s.eachLive(func(w *watcher) { w.sender.notified(rev) })
		return s.sendProgress(clientv3.InvalidWatchID, rev)
	case synced < returned:
		// A watcher that has caught up is ahead of the dispatcher, or one is
		// waiting for an unavailable member.
		s.hub.await(s, returned)
	}
	return nil // a replay is running, and its chunks will wake the sender
}

// handleTick sends the periodic progress notifications once the watchers have
// reached tickRev.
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

// respondEach responds to a progress request for each watcher that has reached
// its revision, individually, while other watchers wait for an unavailable
// member.
func (s *stream) respondEach() (err error) {
	s.eachLive(func(w *watcher) {
		st := &w.sender
		at := s.positions.of(w)
		if err != nil || st.behind || st.lastRequest == s.progress.requests || at < max(s.progress.rev, w.floor, st.returned) {
			return
		}
		if at >= s.progress.nextRev {
			st.lastRequest = s.progress.requests
		} else if at == st.announced { // it has not advanced, and the latest request needs more
			return
		}
		st.notified(at)
		err = s.sendProgress(w.id, at)
	})
	return err
}

// notify sends progress to the watchers with progress_notify that have had no
// event since the last tick and have reached tickRev. As in etcd, it skips
// watchers that are not synced.
func (s *stream) notify() (err error) {
	s.eachLive(func(w *watcher) {
		st, sent := &w.sender, s.positions.of(w)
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
