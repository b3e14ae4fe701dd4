// Package node implements `metaetcd node`, which supervises the etcd servers of one
// host. Every second, observe.go reads a server's disk and asks the other servers of
// its cluster. decide.go turns that into one action, and act.go carries it out.
// docs/architecture/node.md gives the reasons for the rules.
//
// # Invariants
//
//   - A server without data never takes its former identity. It joins as the only learner.
//   - A node removes only its own former identity from a cluster, and only if a
//     quorum remains, and the cluster's calls to that identity arrive here.
//   - Unless the operator orders it, a member is founded only if every listed server
//     has answered that it is empty. The coordinator needs a majority, and the members.
//     Each founding has a new cluster ID.
//   - A member's data that can run yields only to a quorum that has its removal on
//     record. If its own side has removed or added servers since, both stay.
//   - A member's data that cannot run yields only to a majority of the listed servers.
//     Exits that etcd does not blame on the data cost none.
//   - A member's data is never deleted, and never yields to another cluster ID.
//   - A sole voter starts only with the consent of most listed servers, or of the
//     operator. Its data then never yields, until a second voter has joined.
//   - Data never starts at the address of another listed server, unless the operator forces it.
//   - The coordinator that the members record never yields while it has a quorum. The
//     members are believed only if each has exactly one quorum.
//   - Nor does it yield while it may regain one, unless the members could adopt another.
//   - A node joins or defragments only if its disk has the room.
//   - The servers of a cluster, and those of a host, are defragmented one at a time.
//   - NOSPACE is disarmed only if every server is below its quota. A node never compacts.
//   - An action that fails is tried less and less often, and is reported.
//   - Only the operator forces a member, which is then damaged until it is cut.
//   - A server that stays out of service is reported as stuck, with a remedy.
package node
