// Package survey queries each etcd server of a meta cluster individually, and
// so finds what a load-balancing client would hide.
package survey

import (
	"context"
	"errors"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
)

// Cluster is one etcd cluster of a meta cluster: a member, or the coordinator.
type Cluster struct {
	Member string // empty for the coordinator
	Client *clientv3.Client
}

// Name returns the member's name, or "coordinator".
func (c Cluster) Name() string {
	if c.Member == "" {
		return "coordinator"
	}
	return c.Member
}

// String names the cluster in messages.
func (c Cluster) String() string {
	if c.Member == "" {
		return "coordinator"
	}
	return "member " + c.Member
}

// Clusters returns all clusters of a meta cluster, the coordinator first.
func Clusters(coordinator *clientv3.Client, members []metaetcd.Member) []Cluster {
	all := []Cluster{{Client: coordinator}}
	for _, m := range members {
		all = append(all, Cluster{m.Name, m.Client})
	}
	return all
}

// Server is the response of one server.
type Server struct {
	Cluster
	Endpoint string
	Status   *clientv3.StatusResponse // nil if Err is set
	Err      error

	// Denied is set if the server runs, but it and the client do not accept
	// each other. Err then says what to change.
	Denied Denial

	// Restricted is set if the server responded, but permits Status only to
	// root. Status then has nothing but the cluster's alarms, in Errors.
	Restricted bool
}

// Servers queries all configured endpoints concurrently. The results are in the
// order of the clusters and their endpoints.
func Servers(ctx context.Context, clusters []Cluster) []Server {
	return each(clusters, func(s *Server) { s.ask(ctx) })
}

// each calls f concurrently with a Server for each endpoint, and returns them.
func each(clusters []Cluster, f func(*Server)) []Server {
	var all []Server
	for _, c := range clusters {
		for _, endpoint := range c.Client.Endpoints() {
			all = append(all, Server{Cluster: c, Endpoint: endpoint})
		}
	}
	var wg sync.WaitGroup
	for i := range all {
		wg.Go(func() { f(&all[i]) })
	}
	wg.Wait()
	return all
}

// probe is ask without waiting for a server that is down.
func (s *Server) probe(ctx context.Context) {
	s.Status, s.Err = s.statusNow(ctx)
	s.Denied, s.Err = diagnose(ctx, s.Endpoint, s.Err)
}

func (s *Server) ask(ctx context.Context) {
	if s.probe(ctx); s.Denied != "" {
		return
	}
	if wire.IsTransient(s.Err) { // the server may be starting
		s.Status, s.Err = s.Client.Status(ctx, s.Endpoint)
	}
	if s.Err = rpctypes.Error(s.Err); !errors.Is(s.Err, rpctypes.ErrPermissionDenied) {
		return
	}
	alarms, err := wire.ListAlarms(ctx, s.Client)
	if err != nil { // the server is up, but its cluster may have no leader
		alarms = []string{"listing alarms: " + rpctypes.Error(err).Error()}
	}
	s.Status, s.Err, s.Restricted = &clientv3.StatusResponse{Errors: alarms}, nil, true
}

// statusNow asks for the status without waiting for the server to come up. If
// it cannot connect, the error says why, where clientv3 reports only a timeout.
func (s *Server) statusNow(ctx context.Context) (*clientv3.StatusResponse, error) {
	// A server that rejects a certificate closes the connection, and the reset
	// can overtake the TLS alert that gives the reason.
	const attempts = 5
	for i := 1; ; i++ {
		conn, err := s.Client.Dial(s.Endpoint)
		if err != nil {
			return nil, err
		}
		resp, err := pb.NewMaintenanceClient(conn).Status(ctx, &pb.StatusRequest{})
		_ = conn.Close()
		if i == attempts || !mentions(err, "broken pipe", "reset by peer") {
			return (*clientv3.StatusResponse)(resp), err
		}
	}
}
