package watch

import (
	"context"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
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
	// interrupting its other watchers more often than this, if it pauses in between.
	minReconnectAge = 5 * time.Second
)

// errReconnect makes a client open a new stream and resume its watchers there.
var errReconnect = status.Error(codes.Unavailable,
	"metaetcd: some watchers of the stream need a member that has no leader")

// leaderCheck is the state of a stream that requires a leader.
//
// clientv3 can deadlock if its stream ends just after a rejection, with an error or
// with its last watcher; see bridge.NewWatcher. So the stream avoids both.
type leaderCheck struct {
	opened time.Time
	// uniform says that all watchers need the same members, so none is rejected to
	// spare the others.
	uniform bool
	// rejected is set once the stream has rejected a watcher.
	rejected atomic.Bool
	// rejectedLate is set once it has done so after minReconnectAge. The client
	// would otherwise retry on the same stream for as long as other watchers keep
	// it open, and never try another server.
	rejectedLate atomic.Bool
}

// newLeaderCheck returns nil if the stream does not require a leader.
func (h *Hub) newLeaderCheck(ctx context.Context, g pb.Watch_WatchServer) *leaderCheck {
	if h.opts.Leaders == nil || !h.opts.Leaders.Required(ctx) {
		return nil
	}
	o, observed := g.(Observer)
	return &leaderCheck{opened: time.Now(), uniform: observed && o.Uniform()}
}

// rejectsForLeader reports whether a new watcher of the keys is rejected for lack of
// a leader. If such a watcher is created instead, checkLeaders ends it.
func (s *stream) rejectsForLeader(keys keyspace.Range) bool {
	c := s.leader
	if c == nil || c.uniform || !s.hub.opts.Leaders.Lost(keys) {
		return false
	}
	if c.rejected.Swap(true) && s.isEmpty() {
		return false // It keeps the client's stream open while further ones are rejected.
	}
	if time.Since(c.opened) >= minReconnectAge {
		c.rejectedLate.Store(true)
	}
	return true
}

// checkLeaders returns the error that ends the stream if a watcher needs a
// member without a leader.
//
// If all of them do, that is ErrNoLeader, as in etcd. Otherwise the others must
// go on, but clientv3 hides the reason for canceling a single watcher. It does
// show the reason for rejecting one. So the stream makes the client reconnect:
// the next server resumes the watchers that it can serve, and rejects the rest.
//
// A stream that has rejected a watcher always ends in that way. Its client may be
// resuming, and have watchers left that can be served.
func (s *stream) checkLeaders() error {
	lost := s.leader.rejectedLate.Load()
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
	case len(others) == 0 && !s.leader.rejected.Load():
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
