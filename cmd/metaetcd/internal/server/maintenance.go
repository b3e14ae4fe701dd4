package server

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/maintenance"
)

// maintenanceServer implements etcd's Maintenance service over all clusters. No
// call waits long for a server or a cluster that is away: it does what it can
// without them, and names them.
type maintenanceServer struct {
	pb.UnsafeMaintenanceServer
	*maintenance.Service
	meta         *metaetcd.Client
	own          *clientv3.Client // meta, but returning etcd's errors
	defragmenter *defragmenter
}

// Defragment implements pb.MaintenanceServer.
func (s *maintenanceServer) Defragment(ctx context.Context, _ *pb.DefragmentRequest) (*pb.DefragmentResponse, error) {
	if err := s.defragmenter.defragment(ctx); err != nil {
		return nil, err
	}
	return &pb.DefragmentResponse{Header: s.Header(ctx)}, nil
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
