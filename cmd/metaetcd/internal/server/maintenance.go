package server

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/api/v3/version"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// maintenanceServer implements etcd's Maintenance service over all clusters. No
// call waits long for a server or a cluster that is away: it does what it can
// without them, and names them.
type maintenanceServer struct {
	pb.UnsafeMaintenanceServer
	meta         *metaetcd.Client
	own          *clientv3.Client // meta, but returning etcd's errors
	clusters     *connections
	defragmenter *defragmenter
	headers      *headers
	logger       *zap.Logger
}

// Status implements pb.MaintenanceServer. Sizes are summed over the members.
// Errors lists the problems of each cluster, prefixed with its name.
func (s *maintenanceServer) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	clusters := s.clusters.current()
	found := onEach(clusters, func(c cluster) clusterStatus { return c.status(ctx) })
	h := s.headers.now(ctx)
	resp := &pb.StatusResponse{
		Header: h, Version: version.Version, StorageVersion: version.Cluster(version.Version) + ".0",
		Leader: h.MemberId, RaftTerm: h.RaftTerm, RaftIndex: uint64(h.Revision), RaftAppliedIndex: uint64(h.Revision),
		DowngradeInfo: &pb.DowngradeInfo{},
	}
	noQuota := false // a member has none, or does not report it
	for i, st := range found {
		resp.Errors = append(resp.Errors, st.problems...)
		if clusters[i].Member != "" {
			resp.DbSize += st.size
			resp.DbSizeInUse += st.inUse
			resp.DbSizeQuota += st.quota
			noQuota = noQuota || st.quota == 0
		}
	}
	if noQuota { // The sum of the others could be below the size.
		resp.DbSizeQuota = 0
	}
	// etcdctl divides by the size, which is unknown if no member has responded.
	resp.DbSize = max(resp.DbSize, 1)
	return resp, nil
}

type clusterStatus struct {
	space
	problems []string
}

func (c cluster) status(ctx context.Context) clusterStatus {
	replies := c.survey(ctx, wire.Briefly)
	st := clusterStatus{space: spaceOf(replies)}
	var alarms []string
	restricted, led := false, hasLeader(replies)
	for _, r := range replies {
		if !r.Value.HasLeader {
			st.problems = append(st.problems, c.problem(r.Endpoint, cmp.Or(r.Err, rpctypes.ErrNoLeader)))
		}
		if r.Value.HasLeader == led { // a server that is cut off from the others has outdated alarms
			alarms = append(alarms, r.Value.Status.GetErrors()...)
			restricted = restricted || led && r.Value.Status == nil
		}
	}
	if restricted {
		ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
		defer cancel()
		alarms = append(alarms, survey.RestrictedAlarms(ctx, c.servers)...)
	}
	slices.Sort(alarms)
	for _, alarm := range slices.Compact(alarms) {
		if alarm != rpctypes.ErrNoLeader.Error() {
			st.problems = append(st.problems, fmt.Sprintf("%s: %s", c, alarm))
		}
	}
	return st
}

// Alarm implements pb.MaintenanceServer. It covers the alarms of all clusters,
// which carry the IDs of the etcd servers that raised them.
//
// A response cannot name a cluster that was skipped, and an error cannot carry
// the alarms of the others, which clientv3 must list before it can disarm them.
// So the call fails only if its response would claim that no alarm is left.
func (s *maintenanceServer) Alarm(ctx context.Context, r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	if r.Action == pb.AlarmRequest_ACTIVATE {
		return nil, status.Error(codes.Unimplemented, "metaetcd: alarms are raised by the members themselves")
	}
	resp := &pb.AlarmResponse{}
	var problems []string
	for _, found := range onEach(s.clusters.current(), func(c cluster) clusterAlarms { return s.alarmsOf(ctx, c, r) }) {
		resp.Alarms, problems = append(resp.Alarms, found.alarms...), append(problems, found.problems...)
	}
	if len(problems) > 0 {
		s.logger.Warn("skipped the alarms of a cluster", zap.Strings("problems", problems))
		if disarmsAll := r.Action == pb.AlarmRequest_DEACTIVATE && r.MemberID == 0; disarmsAll || len(resp.Alarms) == 0 {
			return nil, incomplete("the other clusters have no such alarm now, but these were skipped", problems)
		}
	}
	resp.Header = s.headers.now(ctx)
	return resp, nil
}

type clusterAlarms struct {
	alarms   []*pb.AlarmMember // listed or disarmed
	problems []string
}

// alarmTimeout limits the requests to a cluster that has just had a leader.
const alarmTimeout = 5 * time.Second

func (s *maintenanceServer) alarmsOf(ctx context.Context, c cluster, r *pb.AlarmRequest) (found clusterAlarms) {
	if replies := c.survey(ctx, wire.Briefly); !hasLeader(replies) { // alarms go through raft
		for _, reply := range replies {
			found.problems = append(found.problems, c.problem(reply.Endpoint, cmp.Or(reply.Err, rpctypes.ErrNoLeader)))
		}
		return found
	}
	ctx, cancel := context.WithTimeout(ctx, alarmTimeout)
	defer cancel()
	listed, err := c.servers.Alarm(ctx, &pb.AlarmRequest{Action: pb.AlarmRequest_GET})
	for _, a := range listed.GetAlarms() {
		if r.Action == pb.AlarmRequest_DEACTIVATE {
			if r.MemberID != 0 && r.MemberID != a.MemberID || r.Alarm != pb.AlarmType_NONE && r.Alarm != a.Alarm {
				continue
			}
			s.logger.Info("disarming an alarm", zap.Stringer("cluster", c), zap.Stringer("alarm", a.Alarm))
			if _, err = c.servers.Alarm(ctx, &pb.AlarmRequest{Action: r.Action, MemberID: a.MemberID, Alarm: a.Alarm}); err != nil {
				break
			}
		}
		found.alarms = append(found.alarms, a)
	}
	if err != nil {
		found.problems = []string{fmt.Sprintf("%s: %v", c, survey.Plain(err))}
	}
	return found
}

// Defragment implements pb.MaintenanceServer.
func (s *maintenanceServer) Defragment(ctx context.Context, _ *pb.DefragmentRequest) (*pb.DefragmentResponse, error) {
	if err := s.defragmenter.defragment(ctx); err != nil {
		return nil, err
	}
	return &pb.DefragmentResponse{Header: s.headers.now(ctx)}, nil
}

// MoveLeader implements pb.MaintenanceServer.
func (*maintenanceServer) MoveLeader(context.Context, *pb.MoveLeaderRequest) (*pb.MoveLeaderResponse, error) {
	return nil, status.Error(codes.Unimplemented,
		"metaetcd: a meta cluster has no leader; move a member's leader on that member's own endpoints")
}

// Downgrade implements pb.MaintenanceServer.
func (*maintenanceServer) Downgrade(context.Context, *pb.DowngradeRequest) (*pb.DowngradeResponse, error) {
	return nil, status.Error(codes.Unimplemented,
		"metaetcd: a meta cluster cannot be downgraded as a whole; downgrade each member on its own endpoints")
}
