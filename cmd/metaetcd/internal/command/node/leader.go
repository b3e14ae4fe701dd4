package node

import (
	"context"
	"errors"
	"time"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file has the chore of the node whose server leads the coordinator: it makes
// the members adopt a new coordinator. Adoption is slow, so it runs concurrently with
// supervise.

const (
	// choreDelay is the longest pause after the chore has failed.
	choreDelay = 10 * time.Second
	// inUseDelay is the pause after finding that processes use another coordinator.
	// Each attempt to replace it holds up their requests.
	inUseDelay = 10 * time.Minute
)

// lead does the chore after each look, until ctx ends. It also reports a look that does not end.
func (s *server) lead(ctx context.Context) {
	var (
		recorded uint64        // the cluster ID that the members are known to have for the coordinator
		delay    time.Duration // before the next chore
	)
	for syncutil.Pause(ctx, delay) == nil {
		select {
		case <-ctx.Done():
			return
		case <-time.After(stallTime):
		case <-s.looked:
		}
		h := s.health()
		if time.Now().After(h.expires) {
			s.chores.note(s.lg, stalled)
		}
		if s.name != rules.CoordinatorName || !h.ready || !s.leads(ctx) {
			recorded, delay = 0, 0
			s.choreStuck.Store(false)
			continue
		}
		id := h.servers[s.self].ClusterID
		if id == recorded {
			continue
		}
		done, err := s.becomeCoordinator(ctx, h.servers)
		if done {
			recorded = id
		}
		delay = nextDelay(delay, err)
		s.choreStuck.Store(err != nil)
		if err != nil && ctx.Err() == nil {
			s.chores.note(s.lg, rules.Decision{Action: rules.Run, Why: err.Error(), Stuck: true}) // the error names the remedy
		}
	}
}

// nextDelay returns the pause after an attempt to replace the coordinator. Nothing is
// written until one succeeds, so the first failures cost little time.
func nextDelay(last time.Duration, err error) time.Duration {
	switch {
	case err == nil:
		return 0
	case errors.Is(err, metaetcd.ErrCoordinatorInUse):
		return inUseDelay
	}
	return min(max(2*last, interval), choreDelay)
}

func (s *server) leads(ctx context.Context) bool {
	status, err := s.askStatus(ctx, s.address())
	return err == nil && rules.IsLeader(status)
}
