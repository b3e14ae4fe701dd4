package watch

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Leaders tells a hub which watchers to end under clientv3.WithRequireLeader.
// Its methods are safe for concurrent use and do not block.
type Leaders interface {
	// Required reports whether the stream with this context requires a leader.
	Required(ctx context.Context) bool
	// Lost reports whether a member that may hold the keys has no leader.
	Lost(keys keyspace.Range) bool
}

const (
	// leaderPollInterval is the time between a stream's checks, as in etcd.
	leaderPollInterval = time.Second
	// minReconnectAge keeps a client that retries a rejected watcher from
	// interrupting its other watchers more often than this.
	minReconnectAge = 5 * time.Second
	// maxResumeTime is how long a client gets on a new stream to resume its
	// watchers, which it does one at a time.
	maxResumeTime = 5 * time.Second
)

// errReconnect makes a client open a new stream and resume its watchers there.
var errReconnect = status.Error(codes.Unavailable,
	"metaetcd: some watchers of the stream need a member that has no leader")

// leaderCheck is the state of a stream that requires a leader.
type leaderCheck struct {
	opened time.Time
	// rejected is set once a stream of at least minReconnectAge has rejected a
	// watcher. The client would otherwise retry on the same stream for as long
	// as other watchers keep it open, and never try another server.
	rejected atomic.Bool
	// admitted is set if a watcher without a leader was created since the last check.
	admitted atomic.Bool

	// The receiver owns the remaining fields.
	asked  bool     // the client has asked for a watcher
	served *watcher // one that had its leaders when last checked, or nil
}

// newLeaderCheck returns nil if the stream does not require a leader.
func (h *Hub) newLeaderCheck(ctx context.Context) *leaderCheck {
	if h.opts.Leaders == nil || !h.opts.Leaders.Required(ctx) {
		return nil
	}
	return &leaderCheck{opened: time.Now()}
}

// rejectsForLeader reports whether a new watcher is rejected for lack of a leader.
//
// clientv3 can deadlock if its stream ends just after a rejection, as it does when
// the next watcher is rejected too; see bridge.NewWatcher. So only a stream's first
// watcher is rejected, or one beside a watcher that goes on. Any other is created,
// and left to checkLeaders.
func (s *stream) rejectsForLeader(w *watcher) bool {
	c := s.leader
	if c == nil {
		return false
	}
	first := !c.asked
	c.asked = true
	switch {
	case s.goesOn(w):
		c.served = w
		return false
	case !first && !s.anyGoesOn():
		c.admitted.Store(true)
		return false
	}
	if time.Since(c.opened) >= minReconnectAge {
		c.rejected.Store(true)
	}
	return true
}

func (s *stream) goesOn(w *watcher) bool {
	return !w.canceled.Load() && !s.hub.opts.Leaders.Lost(w.keys())
}

// anyGoesOn reports whether the stream has a watcher that goes on. It remembers the
// answer, because a client may resume very many that do not.
func (s *stream) anyGoesOn() bool {
	c := s.leader
	if c.served != nil && !s.goesOn(c.served) {
		c.served = nil
		watchers := s.snapshot(nil)
		if i := slices.IndexFunc(watchers, s.goesOn); i >= 0 {
			c.served = watchers[i]
		}
	}
	return c.served != nil
}

// checkLeaders returns the error that ends the stream if a watcher needs a
// member without a leader.
//
// If all of them do, that is ErrNoLeader, as in etcd. Otherwise the others must
// go on, but clientv3 hides the reason for canceling a single watcher. It does
// show the reason for rejecting one. So the stream makes the client reconnect:
// the next server resumes the watchers that it can serve, and rejects the rest.
// That takes another round if several of those come first.
func (s *stream) checkLeaders() error {
	lost := s.leader.rejected.Load()
	resuming := s.leader.admitted.Swap(false) && time.Since(s.leader.opened) < maxResumeTime
	var others []*watcher
	for _, w := range s.snapshot(nil) {
		switch {
		case w.sender.dead:
		case s.hub.opts.Leaders.Lost(w.keys()):
			lost = true
		default:
			others = append(others, w)
		}
	}
	switch {
	case !lost:
		return nil
	case len(others) == 0 && resuming: // The client's next watcher may have its leaders.
		return nil
	case len(others) == 0:
		return rpctypes.ErrGRPCNoLeader
	}
	// Announce each watcher's position, or a quiet one would resume from its
	// last event, which may have been compacted.
	if _, err := s.turn(); err != nil {
		return err
	}
	for _, w := range others {
		if st, at := &w.sender, s.positions.of(w); st.created && !st.dead && !st.behind && !w.canceled.Load() && at >= max(w.floor, st.returned) {
			if err := s.sendProgress(w.id, at); err != nil {
				return err
			}
		}
	}
	return errReconnect
}
