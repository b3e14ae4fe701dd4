package server

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/maintenance"
)

// clusterServer implements etcd's Cluster service. It lists this server as the
// only member, with its advertised URLs. The operator may include the URLs of
// other servers of the meta cluster.
type clusterServer struct {
	pb.UnsafeClusterServer
	*maintenance.Service
}

var errMembers = status.Error(codes.Unimplemented,
	"metaetcd: this is a meta cluster: change its members with `metaetcd member`; servers like this one need not be added, and each member's own servers are managed on that member")

// MemberAdd implements pb.ClusterServer.
func (*clusterServer) MemberAdd(context.Context, *pb.MemberAddRequest) (*pb.MemberAddResponse, error) {
	return nil, errMembers
}

// MemberRemove implements pb.ClusterServer.
func (*clusterServer) MemberRemove(context.Context, *pb.MemberRemoveRequest) (*pb.MemberRemoveResponse, error) {
	return nil, errMembers
}

// MemberUpdate implements pb.ClusterServer.
func (*clusterServer) MemberUpdate(context.Context, *pb.MemberUpdateRequest) (*pb.MemberUpdateResponse, error) {
	return nil, errMembers
}

// MemberPromote implements pb.ClusterServer.
func (*clusterServer) MemberPromote(context.Context, *pb.MemberPromoteRequest) (*pb.MemberPromoteResponse, error) {
	return nil, errMembers
}
