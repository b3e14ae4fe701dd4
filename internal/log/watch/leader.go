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
	// leaderPollInterval is how often a stream checks that its members have leaders, as in etcd.
	leaderPollInterval = time.Second
	// minReconnectAge is the age that a stream must reach before it makes its client reconnect
	// because a member has no leader. Up to that age, the stream also withholds ErrNoLeader while
	// its client is still resuming watchers; see checkLeaders.
	minReconnectAge = 30 * time.Second
)

// errReconnect makes a client open a new stream and resume its watchers there.
var errReconnect = status.Error(codes.Unavailable,
	"metaetcd: some watchers of the stream need a member that has no leader")

// leaderCheck is the state of a stream that requires a leader.
type leaderCheck struct {
	opened time.Time
	// resuming says that a watcher with a start revision was requested since the last
	// check. clientv3 resumes its watchers one at a time, so more may follow.
	resuming atomic.Bool
}

// newLeaderCheck returns the leaderCheck for a new stream with the context ctx, or nil if the
// stream does not require a leader.
func (h *Hub) newLeaderCheck(ctx context.Context) *leaderCheck {
	if h.opts.Leaders == nil || !h.opts.Leaders.Required(ctx) {
		return nil
	}
	return &leaderCheck{opened: time.Now()}
}

// checkLeaders returns the error that ends the stream if a watcher needs a
// member without a leader.
//
// If all watchers need such a member, the error is ErrNoLeader, as in etcd. Otherwise the
// other watchers must continue, and etcd's protocol cannot fail a single valid watcher. So
// the affected watchers wait. Once the stream is minReconnectAge old, it makes its client
// reconnect, because another server may reach the member.
func (s *stream) checkLeaders() error {
	var lost, served bool
	for _, w := range s.snapshot(nil) {
		switch {
		case w.sender.dead:
		case s.hub.opts.Leaders.Lost(w.keys()):
			lost = true
		default:
			served = true
		}
	}
	resuming := s.leader.resuming.Swap(false)
	young := time.Since(s.leader.opened) < minReconnectAge
	switch {
	case !lost, young && (served || resuming):
		return nil
	case !served:
		return rpctypes.ErrGRPCNoLeader
	}
	if err := s.announcePositions(); err != nil {
		return err
	}
	return errReconnect
}

// announcePositions sends a progress notification to each synced watcher, before the client
// reconnects. A watcher without recent events would otherwise resume from its last event,
// which may have been compacted.
func (s *stream) announcePositions() error {
	_, err := s.turn()
	s.eachLive(func(w *watcher) {
		at := s.positions.of(w)
		if err == nil && !w.sender.behind && !w.canceled.Load() && at >= max(w.floor, w.sender.returned) {
			err = s.sendProgress(w.id, at)
		}
	})
	return err
}
