package server

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// cluster is the coordinator or a member, with connections to its servers.
type cluster struct {
	survey.Cluster
	servers *wire.Servers
}

// surveyTimeout limits the wait for a cluster of which no server responds. It is
// below the timeouts of etcd's clients, which then get the others' results.
const surveyTimeout = 2 * time.Second

// survey asks the cluster's servers for their status.
func (c cluster) survey(ctx context.Context, patience time.Duration) []wire.Reply[wire.Report] {
	ctx, cancel := context.WithTimeout(ctx, surveyTimeout)
	defer cancel()
	return c.servers.Survey(ctx, patience)
}

// problem names one of the cluster's servers, and what is wrong with it.
func (c cluster) problem(endpoint string, err error) string {
	return fmt.Sprintf("%s: %s: %v", c, endpoint, survey.Plain(err))
}

// incomplete returns the error of a call that has done what it could. Its code
// keeps clientv3 from retrying, which would end in a timeout that names nothing.
func incomplete(what string, problems []string) error {
	return status.Errorf(codes.FailedPrecondition, "metaetcd: %s: %s", what, strings.Join(problems, "; "))
}

// connections keeps the connections to the servers of the current clusters. It
// is safe for concurrent use.
type connections struct {
	clusters func() []survey.Cluster

	mu     sync.Mutex
	kept   map[*clientv3.Client]*wire.Servers
	closed bool
}

// current returns the clusters, the coordinator first. It hangs up on those that
// have left.
func (k *connections) current() (all []cluster) {
	k.mu.Lock()
	defer k.mu.Unlock()
	before := k.kept
	k.kept = map[*clientv3.Client]*wire.Servers{}
	for _, c := range k.clusters() {
		servers := before[c.Client]
		if servers == nil {
			servers = wire.ServersOf(c.Client)
		}
		k.kept[c.Client] = servers
		all = append(all, cluster{c, servers})
		if k.closed {
			servers.Close()
		}
	}
	for client, servers := range before {
		if k.kept[client] == nil {
			servers.Close()
		}
	}
	return all
}

func (k *connections) close() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.closed = true
	for _, servers := range k.kept {
		servers.Close()
	}
}

// onEach calls f for all clusters at once, and returns the results in their order.
func onEach[T any](clusters []cluster, f func(cluster) T) []T {
	results := make([]T, len(clusters))
	var calls sync.WaitGroup
	for i, c := range clusters {
		calls.Go(func() { results[i] = f(c) })
	}
	calls.Wait()
	return results
}

// hasLeader reports whether any of a cluster's servers has a leader.
func hasLeader(replies []wire.Reply[wire.Report]) bool {
	return slices.ContainsFunc(replies, func(r wire.Reply[wire.Report]) bool { return r.Value.HasLeader })
}

// space is the size and the quota of a database, in bytes. Zero means unknown.
type space struct{ size, inUse, quota int64 }

// spaceOf returns a cluster's largest size and smallest quota, because the first
// server to be full raises the alarm for all.
func spaceOf(replies []wire.Reply[wire.Report]) (s space) {
	for _, r := range replies {
		st := r.Value.Status
		s.size, s.inUse = max(s.size, st.GetDbSize()), max(s.inUse, st.GetDbSizeInUse())
		if quota := wire.Quota(st); quota > 0 && (s.quota == 0 || quota < s.quota) {
			s.quota = quota
		}
	}
	return s
}
