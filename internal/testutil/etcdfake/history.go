package etcdfake

import (
	"maps"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// history holds every revision since KeepHistory. Server.mu guards it. A nil
// history records nothing.
type history struct {
	first      int64 // revision of revs[0]
	revs       []revision
	changed    chan struct{} // closed and replaced to wake the watchers
	maxVisible int64         // highest revision visible to watchers; 0 means no limit
	watched    int64         // see WatchedBytes
}

// revision holds the events of one revision and the data after it.
type revision struct {
	events []*mvccpb.Event
	after  Snapshot
}

func newHistory(s *Server) *history {
	p := &history{first: s.rev, changed: make(chan struct{})}
	p.add(s, nil)
	return p
}

// KeepHistory makes the server keep a full copy of every revision from now on.
// Clients can then read those revisions, and watch them through Dial.
func (s *Server) KeepHistory() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.history == nil {
		s.history = newHistory(s)
	}
}

// add records the server's current revision.
func (p *history) add(s *Server, events []*mvccpb.Event) {
	if p == nil {
		return
	}
	p.revs = append(p.revs, revision{
		events: events,
		after:  Snapshot{rev: s.rev, keys: slices.Clone(s.keys), kvs: maps.Clone(s.kvs)},
	})
	p.notify()
}

// notify wakes the watchers.
func (p *history) notify() {
	if p != nil {
		close(p.changed)
		p.changed = make(chan struct{})
	}
}

// checkRevision returns an error if rev cannot be read. 0 means the current
// revision.
func (s *Server) checkRevision(rev int64) error {
	switch {
	case rev <= 0:
		return nil
	case rev < max(s.compacted, s.restored):
		return rpctypes.ErrGRPCCompacted
	case s.history == nil || rev < s.history.first:
		return status.Error(codes.Unimplemented, "etcdfake: no history")
	case rev > s.rev:
		return rpctypes.ErrGRPCFutureRev
	}
	return nil
}

// at returns the data at rev, which must have passed checkRevision.
func (s *Server) at(rev int64) ([]string, map[string]*mvccpb.KeyValue) {
	if rev <= 0 {
		return s.keys, s.kvs
	}
	then := s.history.revs[rev-s.history.first].after
	return then.keys, then.kvs
}

// oldest returns the first revision that can be watched.
func (s *Server) oldest() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	return max(s.compacted, s.restored)
}

// changed returns a channel that is closed when watchers may have new events.
func (s *Server) changed() <-chan struct{} {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.history.changed
}

// since returns the revisions that a watch starting at from can see.
func (s *Server) since(from int64) (found []revision, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.down:
		return nil, status.Error(codes.Unavailable, "etcdfake: down")
	case from < max(s.compacted, s.restored):
		return nil, rpctypes.ErrGRPCCompacted
	case from <= s.history.first:
		from = s.history.first + 1
	}
	to := int64(len(s.history.revs))
	if s.history.maxVisible > 0 {
		to = min(to, s.history.maxVisible-s.history.first+1)
	}
	found = s.history.revs[min(from-s.history.first, to):to]
	for _, rev := range found {
		for _, ev := range rev.events {
			s.history.watched += int64(len(ev.Kv.Key) + len(ev.Kv.Value))
		}
	}
	return found, nil
}

// WatchedBytes returns the size of the keys and values in the revisions that
// watchers have gone through, whichever keys they watch.
func (s *Server) WatchedBytes() int64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.history == nil {
		return 0
	}
	return s.history.watched
}

// ShowUntil hides revisions above rev from watch streams. 0 removes the limit.
func (s *Server) ShowUntil(rev int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.history.maxVisible = rev
	s.history.notify()
}
