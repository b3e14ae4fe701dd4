// Package damage detects that a member (an etcd cluster that holds some of the keys)
// no longer holds what metaetcd wrote, and keeps the process from using that member.
// A member is damaged if it was wiped, was rolled back to an earlier state, or has a
// foreign write: a put or delete that did not go through metaetcd.
//
// A member alone cannot show that it was rolled back, or that a key was deleted while
// no process was running. So each member has a [Witness], a record of the position
// that its history has reached. The witness is stored on the coordinator (the etcd
// cluster that allocates revisions), with copies on several members (copies.go). For
// example, if the witness says that birch reached its own revision 500, and birch now
// reports 450, then birch was rolled back.
//
// A [Guard] compares one member with its witness, and with what this process has seen
// of the member. Package engine gives each process a [Monitor], which holds the
// guards and keeps the witnesses current. [Check] and [Witnesses.Judge] make the same
// comparison for commands that have no Monitor.
//
// There are two kinds of evidence:
//
//   - Each new connection checks whether its server is empty, lacks one of metaetcd's
//     records, or was rolled back (identity.go, position.go). The verdict is never
//     stored, because a process with a wrong address must not take the real member
//     out of service. The process stores only the position that the server has
//     missed, against which other processes check their own connections.
//   - A foreign write shows in the member's etcd history (foreign.go). This verdict
//     is stored in the witness, because a compaction would erase the evidence. Only
//     repairing or replacing the member clears it.
//
// Processes update a witness on the coordinator every second, and copy it to up to
// eight members every two seconds. If no witness of some member is left when the
// revision counter must be rebuilt, the process cannot rule out a rollback. It logs
// that, and starts the counter a billion revisions higher. Automatic compaction that
// keeps a number of revisions then discards all earlier history. This normally happens
// only in a meta cluster of one member, and in the first seconds after a member was
// added. docs/architecture/dependencies.md lists the damage that can go unnoticed.
//
// # Invariants
//
//   - A connection is used only if its server has reached the position that was known
//     before the check began. A position has three numbers: the member's own etcd
//     revision, its epoch (the generation of the revision counter), and the highest
//     of metaetcd's revisions that it has stored or shut out.
//   - Rebuilding a lost revision counter writes a new epoch to the members, which
//     would hide a rollback. So all members are first compared with every witness and
//     every copy (check.go).
//   - A position is exact if its three numbers were read at the same revision. A
//     server that has missed an exact position stays refused, whatever is written to
//     it later, until that revision is compacted.
//   - A witness applies only to the etcd that it was recorded for, and not to a
//     replacement with the same name.
//   - A server is refused only on the evidence of a linearizable read, so a lagging
//     follower is not mistaken for a server that was rolled back.
//   - A witness never moves backwards. All of the member's revisions from its first
//     witness up to its current witness have been checked for foreign writes, unless
//     they were compacted first.
//   - Once a member is known to be damaged, a Guard's KV client sends it no requests.
//     The exception is a request for metaetcd's own records, if those records are
//     intact.
//   - A starting process checks a member's latest revisions since the witness for
//     foreign writes. Until then, it sends the member only requests for metaetcd's
//     own records.
package damage
