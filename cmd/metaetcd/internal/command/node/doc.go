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
// old raft ID, add it as a learner, and promote it. Nodes have no leader, and send each
// other no orders.
//
// This package has the loops, the network and the subcommands, which command.go lists.
// It builds on three packages:
//
//   - [rules] decides, without I/O.
//   - [datadir] reads and changes a server's files.
//   - [child] runs etcd and `metaetcd serve`.
//
// # Principles
//
//   - Absence proves nothing. A silent server may hold the only copy of the data, and a
//     member list (etcd's own list of a cluster's servers) that lacks a server may come
//     from an old copy. So a node gives up a member's data only on a quorum's evidence,
//     and even then only sets it aside.
//   - Look before starting. An etcd that is its cluster's only voter accepts writes as
//     soon as it runs. So the node first compares the member list in the database with
//     what the other servers report.
//   - The members choose the coordinator. They record its cluster ID, and reject writes
//     that use an earlier coordinator. So a majority of hosts can safely bootstrap a
//     new coordinator without hearing from the other hosts.
//   - Nothing waits in silence. A node that cannot decide safely is stuck: it says why,
//     names a remedy, and raises a metric.
//
// After an action has failed, the node pauses for a tenth of the time for which it has
// been failing: between 5 minutes and an hour for a defragmentation, and less for other
// actions. The metric metaetcd_node_action_failing is 1 until the action succeeds or is
// no longer needed. A server that has been due for defragmentation for two hours counts
// too, whatever the reason.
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
//
// # Limits
//
//   - Nodes rely on internals of etcd, which docs/architecture/dependencies.md lists.
//     If a release changes them, nodes are stuck where they would have healed, but lose
//     nothing.
//   - An etcd that hangs before its first answer is not restarted, because it looks
//     like an etcd that loads a large database. The node is stuck after five minutes.
//   - If two servers try to join at once, etcd refuses one of them. etcd 3.7.5 may
//     still call the refused raft ID until its next snapshot, and the host logs "ID
//     mismatch". That ID has no vote.
//   - An old disk image of a cluster's only voter can start if no other server answers
//     or calls, and the image has either the operator's permission to run alone or a
//     configuration file with only that host. With that file, its new writes are later
//     set aside with its data. A resumed snapshot of a running virtual machine is not
//     checked first at all.
//   - A majority can be wrong. If a majority of servers was rolled back, and the good
//     disk sits in the wrong host, the node sets the good data aside. `node bring-back`
//     restores it.
//   - `force` overrides the other servers. Servers that return afterwards give up their
//     data, even if they have continued to accept writes. If they have changed their
//     own member list too, they keep their data, and their nodes are stuck.
//   - If a cluster's only voter crashes just as a second voter is promoted, its node
//     can mistake the data for an old copy, and waits for a third host or for `force`.
//   - A second machine that uses a listed host's name can join while the real host is
//     down and has no raft ID in the cluster. Until the operator stops that machine,
//     the real host's node is stuck, and after a further fault a new coordinator may
//     not serve.
//   - If a replaced coordinator regains a majority, the operator must step in, because
//     the members refuse that coordinator.
//   - Two followers can be defragmented together, if their nodes disagree about whose
//     turn it is.
//   - Disk space is checked, not reserved. Another program can still fill the disk, and
//     so can several servers that join at once.
//   - The best survivor of a quorum loss is not always known. It is the voter with the
//     highest committed Raft index, which says nothing about histories that have
//     forked. An etcd that has had no quorum since it started does not report its
//     index, so `force` then needs --anyway. The node of that etcd logs the index as
//     committed_index.
package node
