package server

import (
	"context"
	"errors"
	"fmt"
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
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
)

// maintenanceServer implements etcd's Maintenance service over all clusters.
type maintenanceServer struct {
	pb.UnsafeMaintenanceServer
	meta     *metaetcd.Client
	own      *clientv3.Client // meta, but returning etcd's errors
	clusters func() []survey.Cluster
	headers  *headers
	logger   *zap.Logger

	defragmenting chan struct{} // semaphore that allows one Defragment at a time
}

// surveyTimeout limits each status request, so that an unavailable cluster does
// not block the report on the others.
const surveyTimeout = 3 * time.Second

// Status implements pb.MaintenanceServer. Sizes are summed over the members.
// Errors lists the problems of each cluster, prefixed with its name.
func (s *maintenanceServer) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	asking, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	clusters := s.clusters()
	servers := survey.Servers(asking, clusters)
	h := s.headers.now(ctx)
	resp := &pb.StatusResponse{
		Header: h, Version: version.Version, StorageVersion: version.Cluster(version.Version) + ".0",
		Leader: h.MemberId, RaftTerm: h.RaftTerm, RaftIndex: uint64(h.Revision), RaftAppliedIndex: uint64(h.Revision),
		DowngradeInfo: &pb.DowngradeInfo{},
	}
	noQuota := false // a member has none, or does not report it
	for _, c := range clusters {
		var largest pb.StatusResponse
		for _, server := range servers {
			switch {
			case server.Cluster != c:
			case server.Err != nil:
				resp.Errors = append(resp.Errors, fmt.Sprintf("%s: %s: %v", c, server.Endpoint, server.Err))
			default:
				largest.DbSize = max(largest.DbSize, server.Status.DbSize)
				largest.DbSizeInUse = max(largest.DbSizeInUse, server.Status.DbSizeInUse)
				largest.DbSizeQuota = max(largest.DbSizeQuota, wire.Quota((*pb.StatusResponse)(server.Status)))
				for _, e := range server.Status.Errors {
					resp.Errors = append(resp.Errors, fmt.Sprintf("%s: %s", c, e))
				}
			}
		}
		if c.Member != "" {
			resp.DbSize += largest.DbSize
			resp.DbSizeInUse += largest.DbSizeInUse
			resp.DbSizeQuota += largest.DbSizeQuota
			noQuota = noQuota || largest.DbSizeQuota == 0
		}
	}
	if noQuota { // The sum of the others could be below the size.
		resp.DbSizeQuota = 0
	}
	// etcdctl divides by the size, which is unknown if no member has responded.
	resp.DbSize = max(resp.DbSize, 1)
	return resp, nil
}

// Alarm implements pb.MaintenanceServer. It covers the alarms of all clusters,
// which carry the IDs of the etcd servers that raised them.
func (s *maintenanceServer) Alarm(ctx context.Context, r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	resp := &pb.AlarmResponse{}
	if r.Action == pb.AlarmRequest_ACTIVATE {
		return nil, status.Error(codes.Unimplemented, "metaetcd: alarms are raised by the members themselves")
	}
	for _, c := range s.clusters() {
		alarms, err := c.Client.AlarmList(ctx)
		if err != nil {
			return nil, clusterError(c, err)
		}
		for _, a := range alarms.Alarms {
			if r.Action == pb.AlarmRequest_DEACTIVATE {
				if r.MemberID != 0 && r.MemberID != a.MemberID || r.Alarm != pb.AlarmType_NONE && r.Alarm != a.Alarm {
					continue
				}
				s.logger.Info("disarming an alarm", zap.Stringer("cluster", c), zap.Stringer("alarm", a.Alarm))
				if _, err := c.Client.AlarmDisarm(ctx, (*clientv3.AlarmMember)(a)); err != nil {
					return nil, clusterError(c, err)
				}
			}
			resp.Alarms = append(resp.Alarms, a)
		}
	}
	resp.Header = s.headers.now(ctx)
	return resp, nil
}

// Defragment implements pb.MaintenanceServer. It defragments all servers of all
// clusters, one at a time.
func (s *maintenanceServer) Defragment(ctx context.Context, _ *pb.DefragmentRequest) (*pb.DefragmentResponse, error) {
	select {
	case s.defragmenting <- struct{}{}:
		defer func() { <-s.defragmenting }()
	case <-ctx.Done():
		return nil, status.FromContextError(ctx.Err()).Err()
	}
	for _, c := range s.clusters() {
		for _, endpoint := range c.Client.Endpoints() {
			begin := time.Now()
			_, err := c.Client.Defragment(ctx, endpoint)
			if errors.Is(rpctypes.Error(err), rpctypes.Error(rpctypes.ErrGRPCNotSupportedForLearner)) {
				s.logger.Warn("etcd does not defragment a learner",
					zap.Stringer("cluster", c), zap.String("endpoint", endpoint))
				continue
			}
			if err != nil {
				return nil, clusterError(c, err)
			}
			s.logger.Info("defragmented", zap.Stringer("cluster", c), zap.String("endpoint", endpoint),
				zap.Duration("took", time.Since(begin)))
		}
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

// clusterError prefixes err with the cluster's name and keeps its gRPC code.
func clusterError(c survey.Cluster, err error) error {
	code := status.Code(err)
	type coded interface{ Code() codes.Code }
	if e, ok := errors.AsType[interface {
		error
		coded
	}](err); ok { // clientv3 converts known messages to rpctypes.EtcdError
		code = e.Code()
	}
	return status.Errorf(code, "metaetcd: %s: %v", c, err)
}
