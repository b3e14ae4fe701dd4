// Package node implements `metaetcd node`, which supervises the etcd servers of one
// host. A host typically runs one server of each member (an etcd cluster that holds
// some of the keys), and one server of the coordinator (the cluster that allocates
// revisions, whose data can be rebuilt). The configuration file lists the servers of
// each cluster.
//
// Begin with the method step in server.go. Every second, observe.go reads a server's
// disk and queries the other servers of its cluster. [rules.Decide] chooses one action
// from those observations, and act.go carries it out. For example, if a server's disk
// was wiped while the other two servers have a quorum, successive actions remove its
// old raft ID, add it as a learner, and promote it. docs/architecture/node.md gives
// the reasons for the rules.
//
// This package has the loops, the network and the subcommands, which command.go lists.
// It builds on three packages:
//
//   - [rules] decides, without I/O.
//   - [datadir] reads and changes a server's files.
//   - [child] runs etcd and `metaetcd serve`.
//
// # Invariants
//
//   - A server that has lost its data never reuses its former raft ID, or it could vote
//     twice in a term, or forget entries that it has acknowledged. It joins as a
//     learner, when the cluster has no other learner.
//   - A node removes only its own server's former raft ID from a cluster. It does so
//     only if a quorum remains, and if the cluster's peer requests for that ID arrive
//     at this host. So a second machine with the same name evicts no voter.
//   - Unless the operator orders it, a member is bootstrapped only if every listed
//     server has answered that it has no data. Otherwise a second cluster could start
//     while the first is unreachable. Bootstrapping a new coordinator needs only a
//     majority of the hosts, if every member has a quorum. Each bootstrap uses a new
//     cluster ID.
//   - If etcd can run on a member's data, the node sets that data aside only if a
//     quorum has recorded the server's removal. So a server from an old disk image
//     cannot make the majority discard its data. If the local data shows that its side
//     has also removed or added servers since, as after `force` on two hosts, both sides
//     keep their data.
//   - If etcd cannot run on a member's data, the node sets that data aside only while
//     a majority of the listed servers runs without it, so an old image cannot displace
//     the only good disk. An exit of etcd that reports no corruption, as on a full
//     disk, never causes data to be set aside.
//   - A member's data is never deleted, so a wrong decision can be undone. It is never
//     set aside in favor of a cluster with another ID.
//   - A server that is its cluster's only voter starts only if a majority of the
//     listed servers is empty or agrees with its member list, or if the operator
//     allows it. Otherwise an old image could acknowledge writes. Its data is then
//     never set aside until a second voter has joined.
//   - One listed server's data is never started at another listed server's address,
//     unless the operator forces it. So clones never lead side by side.
//   - The members record which cluster is their coordinator, and its data is never
//     deleted while it has a quorum, not even by hosts that return. The node trusts
//     that record only if each member has exactly one group of servers with a quorum,
//     because an old copy may name an old coordinator.
//   - The recorded coordinator's data is also kept while it may regain a quorum,
//     unless the members are able to switch to a new coordinator. A full member is
//     not, and would take the healthy members out of service.
//   - The delay before a coordinator is reset runs only while all other conditions
//     hold, so a host that returns has time for an election.
//   - A node joins a cluster or defragments a server only if its disk has room for
//     the copy of the database. A full disk would crash the host's other servers.
//   - Only one server of a cluster, and only one server of a host, is defragmented at
//     a time.
//   - The alarm NOSPACE is disarmed only if every server is below its quota. A node
//     never compacts.
//   - An action that fails is retried less and less often, and is reported.
//   - Only the operator can force a member to restart from one server after quorum
//     loss. The member may have lost writes, so it then counts as damaged until a cut
//     has ended its old history. Otherwise their revisions would be used again.
//   - A server that stays out of service is reported as stuck, with a remedy.
package node
