package metaetcd

import (
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Member is one etcd cluster that stores part of the keyspace.
type Member struct {
	// Name identifies the member, also in errors and metrics. It is recorded
	// when the member joins, and checked on each new connection to it.
	Name string
	// Client is an etcd client for the cluster. metaetcd never closes it, but
	// makes it reconnect to an endpoint that leads to another etcd, and to its
	// only endpoint if the server there is silent or has no leader. Give it
	// credentials as dial options: metaetcd sets the call option
	// grpc.PerRPCCredentials itself.
	//
	// metaetcd uses the client's gRPC connection, with its interceptors. A client
	// without one, as from v3client.New, is an [ErrConfig]. So is one whose KV,
	// Watcher or Lease is wrapped, as by package namespace.
	//
	// Encoders and loggers omit it, because it exports its password.
	Client *clientv3.Client `json:"-" yaml:"-"`
}

// Sharding decides which member a key lives on if no [Rule] covers it.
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
	// Separator ends a path segment, in rules too. The default is '/'.
	Separator byte
	// Slots is the number of hash buckets that keys are divided into, at most
	// 65,536. Each slot belongs to one member. The default is 4,096.
	Slots int
}

// Rule places the keys with a prefix, or those in a range, on chosen members. A
// read, transaction or watch involves only the members of the rules that its
// keys fall under.
//
// Two rules may overlap only if one lies within the other. A rule with neither
// Prefix, Start nor End covers all keys.
type Rule struct {
	// Prefix selects the keys that begin with it. If it ends with
	// Sharding.Separator, the rule also places the key that equals it without
	// that separator.
	Prefix string
	// Start and End select the keys in [Start, End) instead. An empty End means
	// no upper bound.
	Start, End string
	// Members names the members that share these keys. The default is all.
	Members []string
	// Segments, if positive, keeps keys on one member if they are equal up to
	// the Segments-th separator, counted from the start of the key. The default
	// is 0, which places each key by its whole name.
	Segments int
}

// String names the rule by the keys that it covers.
func (r Rule) String() string { return keyspace.Rule(r).String() }

func rules(placement []Rule) (out []keyspace.Rule) {
	for _, r := range placement {
		out = append(out, keyspace.Rule(r))
	}
	return out
}
