// Package rules decides what a node does next. [Decide] turns the [Situation] of one
// server into a [Decision], and [DecideSpace] does the same for defragmentation and the
// alarm NOSPACE. Begin with situation.go, and then read decide.go.
//
// The rules have no I/O and no memory, so a node that crashes needs no recovery: it
// looks again. For the same reason, model_test.go can run them under random faults, to
// check the invariants that package node lists.
//
// # Evidence
//
// etcd answers on its peer port even without a quorum. While etcd is down, the node
// answers there in its place, from the files.
//
// A server has a quorum if it serves a linearizable read of its member list. Two
// servers share a quorum if they have the same cluster ID and list each other. The ID
// alone is not enough, because a server keeps it when it is restored from a disk image,
// cloned, or forced. A majority is more than half of the servers in the configuration
// file, all sharing one quorum. To learn whether a quorum has a server's removal on
// record, a node calls as that server would, and etcd answers with status 410.
//
// # Starting and joining
//
// A server without data joins a quorum (decide_empty.go). If there is none and all
// servers are empty, the lowest address bootstraps the cluster with a new ID. While a
// server is silent, that requires the operator's `init`.
//
// A server with data runs (decide_data.go), unless it has been removed, it is the only
// voter while the other hosts have yet to agree, or its data is unfit. Data is unfit in
// these cases:
//
//   - The write-ahead log is missing, or its beginning is corrupt. The server's raft ID
//     is then unknown, so any majority is reason enough to give the data up.
//   - etcd has exited three times in a row, each time reporting corrupt data.
//   - The data belongs to a server with another address. A cluster's only voter may
//     move, if no other host has its raft ID.
//   - The data is an old copy, from when this server was the only voter.
//
// # The coordinator
//
// The coordinator holds nothing that must last. So if it has no quorum although a
// majority of hosts answer, the nodes delete its data unless an election can still
// settle it (decide_coordinator.go). They wait 1 s if those hosts lack the data of a
// majority of voters, and otherwise 15 s. They then bootstrap a new coordinator, and
// the node of its leader makes the members adopt it. A full or damaged member cannot do
// that, so the data then stays while it may regain a quorum.
//
// The nodes do all this only while each member has exactly one quorum. If a member has
// two, one of them may be an old copy that names an old coordinator. If a member has
// none, the coordinator may hold the only record of how far that member had come.
//
// # Space
//
// A server is due for defragmentation in two cases (decide_space.go):
//
//   - More than half of its database file is free, and the free part exceeds 100 MB.
//   - Its file is above 95% of the quota, and at least 3% of it is free. Without an
//     alarm, this rule applies once an hour. With fewer than three servers, only this
//     rule applies, and only after the alarm NOSPACE.
//
// A node waits until all servers are healthy. The nodes take turns without a lock,
// which a full etcd could not store. A leader first transfers its leadership. Once
// every file is below 97% of its quota, the leader's node disarms NOSPACE. A node never
// compacts, since only the operator may discard history.
package rules
