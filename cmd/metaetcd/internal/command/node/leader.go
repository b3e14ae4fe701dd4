package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file has the chores of the node whose server leads its cluster. They are
// slow, so they run beside supervise.

const (
	// minFree is the least that is worth a defragmentation.
	minFree           = 100_000_000
	defragmentTimeout = 10 * time.Minute
	// choreDelay is the pause after a chore has failed, or has stalled a server.
	choreDelay = 10 * time.Second
	// inUseDelay is the pause after finding that processes use another coordinator.
	// Each attempt to replace it holds up their requests.
	inUseDelay = 10 * time.Minute
)

// lead does the chores after each look, until ctx ends. It also reports a look that does not end.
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
		if !h.ready || !s.leads(ctx) {
			recorded, delay = 0, 0
			s.choreStuck.Store(false)
			continue
		}
		var err error
		if id := h.servers[s.self].clusterID; s.name == coordinatorName && id != recorded {
			var done bool
			if done, err = s.becomeCoordinator(ctx, h.servers); done {
				recorded = id
			}
			delay = nextDelay(delay, err)
		} else if h.voters >= 3 && h.voters == len(s.servers) {
			err = s.defragment(ctx)
			delay = choreDelay
		}
		s.choreStuck.Store(err != nil)
		if err != nil && ctx.Err() == nil {
			s.chores.note(s.lg, decision{action: run, why: err.Error(), stuck: true}) // the error names the remedy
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
	return err == nil && status.Leader == status.Header.GetMemberId()
}

// defragment defragments at most one follower, which serves nothing meanwhile. If
// only the leader needs it, it hands over, and the next leader's node does it.
func (s *server) defragment(ctx context.Context) error {
	var statuses []*pb.StatusResponse
	for _, at := range s.servers {
		if status, err := s.askStatus(ctx, at); err == nil {
			statuses = append(statuses, status)
		}
	}
	i := slices.IndexFunc(statuses, func(st *pb.StatusResponse) bool { return isFragmented(st) && st.Header.GetMemberId() != st.Leader })
	ctx, cancel := context.WithTimeout(ctx, defragmentTimeout)
	defer cancel()
	switch {
	case len(statuses) < len(s.servers):
		return nil
	case i >= 0:
		at := s.servers[i]
		s.lg.Info("defragmenting", zap.String("server", at.host), zap.Int64("free_bytes", statuses[i].DbSize-statuses[i].DbSizeInUse))
		if _, err := pb.NewMaintenanceClient(s.clients[at].ActiveConnection()).Defragment(ctx, &pb.DefragmentRequest{}); err != nil {
			return fmt.Errorf("cannot defragment %s: %w; check that its disk has room for a second copy of the database", at.host, err)
		}
		s.metrics.actions.WithLabelValues(s.name, "defragment").Inc()
	case isFragmented(statuses[s.self]):
		next := statuses[(s.self+1)%len(statuses)].Header.GetMemberId()
		if _, err := s.clients[s.address()].MoveLeader(ctx, next); err != nil {
			return fmt.Errorf("cannot hand over the leadership in order to be defragmented: %w; "+
				"if that lasts, run `etcdctl defrag` through `metaetcd serve`", err)
		}
	}
	return nil
}

func isFragmented(status *pb.StatusResponse) bool {
	free := status.DbSize - status.DbSizeInUse
	return free > minFree && free > status.DbSize/2
}
