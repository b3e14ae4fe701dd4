package watch

import (
	"context"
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
	// maxResumePause is the longest round trip of a client that resumes its
	// watchers, which it does one at a time.
	maxResumePause = 250 * time.Millisecond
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
	// admitted is when a watcher without a leader was last created, or nil.
	admitted atomic.Pointer[time.Time]

	// The receiver owns the remaining fields.
	asked  bool     // the client has asked for a watcher
	served *watcher // the last one that was created with its leaders, or nil
}

// newLeaderCheck returns nil if the stream does not require a leader.
func (h *Hub) newLeaderCheck(ctx context.Context) *leaderCheck {
	if h.opts.Leaders == nil || !h.opts.Leaders.Required(ctx) {
		return nil
	}
	return &leaderCheck{opened: time.Now()}
}

// rejectsForLeader reports whether a new watcher must be rejected.
//
// clientv3 can deadlock if its stream ends just after a rejection, as it does when
// the next watcher is rejected too; see bridge.NewWatcher. So only a stream's first
// watcher is rejected, or one beside a watcher that goes on. Any other is created,
// and left to checkLeaders.
func (s *stream) rejectsForLeader(w *watcher) bool {
	c, leaders := s.leader, s.hub.opts.Leaders
	if c == nil {
		return false
	}
	first := !c.asked
	c.asked = true
	if !leaders.Lost(w.keys()) {
		c.served = w
		return false
	}
	goesOn := c.served != nil && !c.served.canceled.Load() && !leaders.Lost(c.served.keys())
	if !first && !goesOn {
		c.admitted.Store(new(time.Now()))
		return false
	}
	if time.Since(c.opened) >= minReconnectAge {
		c.rejected.Store(true)
	}
	return true
}

// mayBeResuming reports whether the client may be about to resume more watchers,
// which need not lack a leader as the last one did.
func (c *leaderCheck) mayBeResuming() bool {
	last := c.admitted.Load()
	return last != nil && time.Since(*last) < maxResumePause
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
	case !lost, len(others) == 0 && s.leader.mayBeResuming():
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
