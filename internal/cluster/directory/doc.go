// Package directory finds and connects to the etcd clusters that make up a meta
// cluster: the members, which hold the keys, and the coordinator, which allocates
// revisions. Package engine and the administrative commands get their connections
// from it.
//
// An address has two sources, and either may be out of date. The process's
// configuration lists etcd clients, and the topology, a versioned record on the
// members, lists endpoints. For example, if the configuration has only ash and birch,
// and cedar was added later, the directory dials cedar at its recorded endpoints.
//
//   - search.go finds the newest version of the topology.
//   - locate.go chooses between a configured client and the recorded endpoints.
//   - address.go decides which endpoints are recorded for a member.
//   - directory.go dials, and closes what it has dialed.
//   - conn.go has the result: a connection to one cluster.
//
// # Invariants
//
//   - A connection for a cluster that the topology names sends requests only to
//     servers that have shown that they belong to that cluster. So a wrong address
//     can make the cluster unavailable, but cannot send its requests to another
//     cluster.
//   - A cluster's recorded endpoints are dialed once. The cluster is dialed again
//     only if that dial fails, or a later topology records different endpoints.
//   - A client is closed only if it came from Config.Dial, and not while a cluster
//     of the topology needs it.
package directory
