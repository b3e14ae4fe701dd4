package service

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/engine"
)

// Status implements the two methods with which etcd's clients discover a
// server: Maintenance.Status and Cluster.MemberList. They present the meta
// cluster as an etcd whose only server is this process, and contact no cluster.
type Status struct {
	pb.UnimplementedMaintenanceServer
	pb.UnimplementedClusterServer
	Process  *engine.Process
	Errors   Errors
	Endpoint string // at which the clients reach this process
}

// Register registers the two methods, and no others of their services.
func (s *Status) Register(server grpc.ServiceRegistrar) {
	server.RegisterService(only(pb.Maintenance_ServiceDesc, "Status"), s)
	server.RegisterService(only(pb.Cluster_ServiceDesc, "MemberList"), s)
}

func only(service grpc.ServiceDesc, method string) *grpc.ServiceDesc {
	service.Streams = nil
	service.Methods = slices.DeleteFunc(slices.Clone(service.Methods), func(m grpc.MethodDesc) bool { return m.MethodName != method })
	return &service
}

// Status implements pb.MaintenanceServer. Its version is that of the etcd that
// the library behaves like, whatever the members run: clients choose features
// by it, such as Kubernetes its consistent lists from the watch cache.
func (s *Status) Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error) {
	h, err := s.header()
	if err != nil {
		return nil, err
	}
	return &pb.StatusResponse{
		Header:           h,
		Version:          version.Version,
		Leader:           h.MemberId,
		RaftTerm:         h.RaftTerm,
		RaftIndex:        uint64(h.Revision),
		RaftAppliedIndex: uint64(h.Revision),
		DowngradeInfo:    &pb.DowngradeInfo{},
	}, nil
}

// MemberList implements pb.ClusterServer.
func (s *Status) MemberList(context.Context, *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	h, err := s.header()
	if err != nil {
		return nil, err
	}
	own := &pb.Member{ID: h.MemberId, Name: "metaetcd", ClientURLs: []string{s.Endpoint}}
	return &pb.MemberListResponse{Header: h, Members: []*pb.Member{own}}, nil
}

// header returns the header of a response, or why the process has stopped.
func (s *Status) header() (*pb.ResponseHeader, error) {
	if err := s.Process.Err(); err != nil {
		return nil, s.Errors.Status(err)
	}
	return s.Process.Now().Feeds.KnownHeader(), nil
}
