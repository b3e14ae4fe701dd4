package node

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/pflag"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file has the chores of the node whose server leads its cluster. They are
// slow, so they run beside supervise.

const (
	// minFree is the least that is worth a defragmentation.
	minFree           = 100_000_000
	defragmentTimeout = 10 * time.Minute
	replaceTimeout    = 5 * time.Minute
	// choreDelay is the pause after a chore has failed, or has stalled a server.
	choreDelay = 10 * time.Second
	// inUseDelay is the pause after finding that processes use another coordinator.
	// Each attempt to replace it holds up their requests.
	inUseDelay = 10 * time.Minute
)

// lead does the chores until ctx ends.
func (s *server) lead(ctx context.Context) {
	var recorded uint64 // the cluster ID that the members are known to have for the coordinator
	for delay := interval; syncutil.Pause(ctx, delay) == nil; {
		delay = interval
		h := s.health.Load()
		if !h.ready || !s.leads(ctx) {
			recorded = 0
			s.choreStuck.Store(false)
			continue
		}
		var err error
		if id := h.servers[s.self].clusterID; s.name == coordinatorName && id != recorded {
			var done bool
			if done, err = s.becomeCoordinator(ctx, h.servers); done {
				recorded = id
			}
		} else if h.voters >= 3 && h.voters == len(s.servers) {
			err, delay = s.defragment(ctx), choreDelay
		}
		s.choreStuck.Store(err != nil)
		if err != nil && ctx.Err() == nil {
			s.chores.note(s.lg, stuck(run, "%v", err))
			delay = choreDelay
		}
		if errors.Is(err, metaetcd.ErrCoordinatorInUse) {
			delay = inUseDelay
		}
	}
}

func (s *server) status(ctx context.Context, at address) (*pb.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	return pb.NewMaintenanceClient(s.clients[at].ActiveConnection()).Status(ctx, &pb.StatusRequest{})
}

func (s *server) leads(ctx context.Context) bool {
	status, err := s.status(ctx, s.address())
	return err == nil && status.Leader == status.Header.GetMemberId()
}

// becomeCoordinator makes the meta cluster adopt a coordinator that the nodes have
// founded anew. done reports that the members record its cluster ID.
func (s *server) becomeCoordinator(ctx context.Context, servers answers) (done bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, replaceTimeout)
	defer cancel()
	flags := connect.AddFlags(pflag.NewFlagSet("", pflag.ContinueOnError))
	flags.DefaultTo(s.file)
	meta, err := flags.Dial(ctx, zap.NewNop())
	if err != nil {
		return false, err
	}
	defer func() { _ = meta.Close() }()
	t, err := meta.Topology(ctx)
	if errors.Is(err, connect.ErrNoMetaCluster) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("cannot read which coordinator the members record: %w", err)
	}
	id, recorded := servers[s.self].clusterID, t.CoordinatorEndpoints()
	if t.CoordinatorID == id {
		return true, nil
	}
	if len(servers.of(id).quorums()) < len(servers) {
		s.chores.note(s.lg, because(wait, "this coordinator is new, and is adopted once all of its servers have joined"))
		return false, nil
	}
	unlisted := slices.DeleteFunc(slices.Clone(recorded), func(e string) bool { return slices.Contains(s.Endpoints, e) })
	if len(recorded) > 0 && len(unlisted) == len(recorded) || s.answersAt(ctx, meta, unlisted, t.CoordinatorID) {
		return false, fmt.Errorf("the members record a coordinator at %s: correct the file, or run `metaetcd coordinator replace %s`",
			strings.Join(recorded, ","), s.list())
	}
	cfg, _, err := meta.Config(ctx)
	if err != nil {
		return false, err
	}
	change, err := metaetcd.ReplaceCoordinator(ctx, cfg, cfg.Coordinator)
	if _, refused := errors.AsType[*metaetcd.TopologyError](err); refused {
		return false, fmt.Errorf("the members refuse this coordinator: %w; if it is an earlier one, remove %s on all of its hosts",
			err, s.disk.home())
	}
	if err != nil {
		return false, fmt.Errorf("cannot replace the coordinator: %w", err)
	}
	s.metrics.actions.WithLabelValues(s.name, "replace_coordinator").Inc()
	s.lg.Warn("the coordinator had lost its data, and is replaced", zap.Bool("move_aborted", change.MoveAborted))
	return true, nil
}

// answersAt reports whether an etcd cluster answers at one of the endpoints.
func (s *server) answersAt(ctx context.Context, meta *connect.Clusters, endpoints []string, clusterID uint64) bool {
	if len(endpoints) == 0 {
		return false
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	client, err := meta.DialCoordinator(ctx, endpoints)
	if err != nil {
		return false
	}
	id, err := meta.ClusterID(ctx, client)
	return err == nil && id == clusterID
}

// defragment defragments at most one follower, which serves nothing meanwhile. If
// only the leader needs it, it hands over, and the next leader's node does it.
func (s *server) defragment(ctx context.Context) error {
	var statuses []*pb.StatusResponse
	for _, at := range s.servers {
		if status, err := s.status(ctx, at); err == nil {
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
			return fmt.Errorf("cannot defragment %s: %w", at.host, err)
		}
		s.metrics.actions.WithLabelValues(s.name, "defragment").Inc()
	case isFragmented(statuses[s.self]):
		next := statuses[(s.self+1)%len(statuses)].Header.GetMemberId()
		if _, err := s.clients[s.address()].MoveLeader(ctx, next); err != nil {
			return fmt.Errorf("cannot hand over the leadership in order to be defragmented: %w", err)
		}
	}
	return nil
}

func isFragmented(status *pb.StatusResponse) bool {
	free := status.DbSize - status.DbSizeInUse
	return free > minFree && free > status.DbSize/2
}
