// Package survey queries each etcd server of a meta cluster individually, for
// commands such as status and check. It finds problems that a load-balancing client
// would hide, for example that one of a cluster's three servers is down.
package survey

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/denial"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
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
	Expires  time.Time // of its certificate; zero without TLS

	// Denied is set if the server runs, but it and the client do not accept
	// each other. Err then says what to change.
	Denied denial.Kind

	// Restricted is set if the server responded, but permits Status only to
	// root. Status then has nothing but the cluster's alarms, in Errors.
	Restricted bool

	// Peers lists the servers of its etcd cluster, itself included. It is empty
	// if the cluster has no leader, or does not tell.
	Peers []*pb.Member
}

// flagPrefix begins the flags of the clusters' credentials.
const flagPrefix = "--"

// Servers queries all configured endpoints concurrently. The results are in the
// order of the clusters and their endpoints. It waits until ctx ends only for a
// cluster of which no server responds, because that may be starting.
func Servers(ctx context.Context, clusters []Cluster) []Server {
	return each(clusters, func(c Cluster) []Server {
		found := c.ask(ctx)
		for !slices.ContainsFunc(found, runs) && syncutil.Pause(ctx, retryPause) == nil {
			if again := c.ask(ctx); ctx.Err() == nil { // or else the earlier errors say more
				found = again
			}
		}
		return found
	})
}

const retryPause = 250 * time.Millisecond

func runs(s Server) bool { return s.Denied != "" || !wire.IsTransient(s.Err) }

// each calls f for all clusters concurrently, and joins the results in their order.
func each[T any](clusters []Cluster, f func(Cluster) []T) []T {
	return slices.Concat(syncutil.OnEach(clusters, f)...)
}

func (c Cluster) ask(ctx context.Context) (all []Server) {
	servers, replies := denial.Survey(ctx, c.Client)
	defer servers.Close()
	peers := peersOf(ctx, replies)
	alarms := sync.OnceValue(func() []string { return servers.RestrictedAlarms(ctx) })
	for _, r := range replies {
		s := Server{
			Cluster: c, Endpoint: r.Endpoint, Status: (*clientv3.StatusResponse)(r.Value.Status), Expires: r.Value.Expires, Peers: peers,
		}
		switch {
		case r.Err != nil:
			s.fail(ctx, r.Err)
		case s.Status != nil:
		case r.Value.HasLeader:
			s.Status, s.Restricted = &clientv3.StatusResponse{Errors: slices.Clone(alarms())}, true
		default:
			s.Status, s.Restricted = &clientv3.StatusResponse{Errors: []string{rpctypes.ErrNoLeader.Error()}}, true
		}
		all = append(all, s)
	}
	return all
}

// fail records why the server has not responded.
func (s *Server) fail(ctx context.Context, err error) {
	s.Denied, err = denial.Diagnose(ctx, s.Endpoint, err, flagPrefix)
	s.Err = wire.Plain(err)
}

// peersOf returns the members of an etcd cluster, as a voter with a leader has them.
func peersOf(ctx context.Context, replies []wire.Reply[wire.Report]) []*pb.Member {
	i := slices.IndexFunc(replies, func(r wire.Reply[wire.Report]) bool { return r.Value.Votes() })
	if i < 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	resp, _ := pb.NewClusterClient(replies[i].Conn).MemberList(ctx, &pb.MemberListRequest{}) // the user may lack the permission
	return resp.GetMembers()
}

// Advise adds the remedy to an error that a missing or wrong user has caused.
// It returns other errors unchanged.
func Advise(err error) error { return denial.Advise(err, flagPrefix) }

// Explain returns the cause of a failed operation. After a timeout it asks the
// servers, and returns their denials if there are any.
func Explain(ctx context.Context, clusters []Cluster, err error) error {
	if !wire.IsTransient(err) {
		return Advise(err)
	}
	denials := each(clusters, func(c Cluster) (named []error) {
		for _, d := range denial.Find(ctx, c.Client, flagPrefix) {
			named = append(named, fmt.Errorf("%s: %w", c, d))
		}
		return named
	})
	return cmp.Or(errors.Join(denials...), err)
}
