// Package damage notices that a member no longer holds what metaetcd wrote, and
// keeps a process from using it.
//
// A member alone cannot show that it was rolled back, or that a key was deleted
// while no process ran. So the coordinator keeps a [Witness] of each member, and
// several members keep a copy of it (copies.go). A [Guard] compares one member
// with its witness and with the process's own memory. A [Monitor] holds the guards
// of a process, and keeps the witnesses current. [Check] and [Witnesses.Judge] make
// the same comparison for a command that has no process.
//
// There are two kinds of evidence. A server that is empty, lacks a record or has
// gone back shows that at every new connection (identity.go, position.go). That
// verdict is never stored, because one process's wrong address must not harm the
// others. Only the position that the server has missed is, which any process can
// verify. A foreign write shows in the member's log (foreign.go). That verdict is
// stored in the witness, because a compaction would erase it, and only a cut ends it.
//
// # Invariants
//
//   - A connection is admitted only if its server has at least the revision, the
//     epoch and the highest stamp or fence that were known before it was asked.
//   - No member is raised to replace a lost clock until all have been compared with
//     every witness and every copy (check.go).
//   - A server that has missed an exact position is refused whatever is written to it
//     later, until that revision is compacted.
//   - A witness counts only for the etcd that it was taken of.
//   - Only a linearizable read can refuse a server, so one that lags is not
//     taken for one that has gone back.
//   - A witness never decreases, and its revision is one up to which every
//     uncompacted revision since the first witness has been judged.
//   - Once a member is known to be damaged, a Guard's KV sends it nothing. The
//     exception is a request for records, if those are in order.
//   - A starting process sends a member nothing but requests for records until it
//     has judged the latest revisions since the witness.
package damage
