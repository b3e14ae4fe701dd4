// Package simnet runs etcd servers on a simulated network, for the suites roundtrips,
// progress, outages and comparison. It also has the requests and bounds that they share.
//
// The servers are real, but have no sockets, so they fit into a synctest bubble. Only the
// injected delays take time there, so results depend on neither the machine nor its load.
package simnet
