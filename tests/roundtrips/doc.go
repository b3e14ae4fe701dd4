// Package roundtrips counts the sequential round trips and the Raft entries of each kind
// of operation, on meta clusters and on a plain etcd. TestProgress checks that requests
// finish within a number of round trips, also during faults. TestComparison compares
// generated loads with a plain etcd and with the last release.
//
// The etcd servers are real, but have no sockets, so they fit into a synctest bubble.
// Only the injected network delay takes time there, and the counts depend on neither
// the machine nor its load. This prints the table of docs/performance.md:
//
//	METAETCD_TIER=long go test -v ./tests/roundtrips -run TestRoundTrips
package roundtrips
