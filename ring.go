package metaetcd

import (
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
)

// Member is one etcd cluster that stores part of the keyspace.
type Member struct {
	// Name identifies the member, also in errors and metrics. It is recorded
	// when the meta cluster is created, and checked each time it is opened.
	Name string
	// Client is an etcd client for the cluster. metaetcd never closes it.
	Client *clientv3.Client
}

// Sharding decides which member a key lives on. It is recorded when the meta
// cluster is created, and cannot be changed later.
type Sharding struct {
	// Segments, if positive, places a key by its prefix up to and including the
	// Segments-th Separator. Keys with the same prefix live on one member, so
	// ranges and transactions within the prefix need no other member. In
	// return, load is spread only as evenly as the prefixes are.
	//
	// The key that equals the prefix without its last Separator lives on that
	// member too, except in meta clusters created by earlier versions.
	//
	// The default is 0, which places each key by its whole name.
	Segments int
	// Separator ends a path segment. The default is '/'.
	Separator byte
	// Slots is the number of hash buckets that keys are divided into, at most
	// 65,536. Each slot belongs to one member. The default is 4,096.
	Slots int
}

func (s Sharding) withDefaults() Sharding {
	if s.Slots == 0 {
		s.Slots = topology.DefaultSlots
	}
	if s.Segments > 0 && s.Separator == 0 {
		s.Separator = '/'
	}
	return s
}
