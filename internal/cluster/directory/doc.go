// Package directory knows where the clusters of a meta cluster are. A configuration
// lists clients, the topology records endpoints, and either may be out of date.
//
//   - search.go finds the newest version of the topology.
//   - locate.go chooses between a configured client and the recorded endpoints.
//   - address.go decides which endpoints are recorded for a member.
//   - directory.go dials, and closes what it has dialed.
//   - conn.go has the result: a connection to one cluster.
//
// # Invariants
//
//   - A connection for a cluster of a topology reaches only servers with that
//     cluster's identity. A wrong choice of address only makes it unavailable.
//   - A cluster's recorded endpoints are dialed once, until a later version records
//     others or the dial fails.
//   - A client is closed only if it came from Config.Dial, and not while a cluster
//     of the topology needs it.
package directory
