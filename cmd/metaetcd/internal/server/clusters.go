package server

import (
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/maintenance"
)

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
func (k *connections) current() (all []maintenance.Cluster) {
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
		all = append(all, maintenance.Cluster{Member: c.Member, Servers: servers})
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
