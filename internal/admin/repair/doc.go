// Package repair undoes foreign writes: puts and deletes that were sent directly to a
// member (an etcd cluster that holds some of the keys), and not through metaetcd. For
// example, after `etcdctl del /a` on a member, a repair finds the previous value of /a
// in that member's etcd history and puts it back. `metaetcd repair` calls this package.
// See docs/architecture/protocol.md.
//
// [Run] repeats these steps until it finds no more foreign writes (repair.go):
//
//  1. Find the keys that foreign writes have touched on each member, by scanning its
//     keys (site.go) and its etcd history (follow.go).
//  2. Note the damage in each affected member's witness, a status record that all
//     processes read, so that they stop using the member.
//  3. Return each touched key to the state that it had before the foreign write. This
//     includes records, metaetcd's own keys (undo.go).
//  4. Pause all writes, repeat steps 1 and 3, and commit a cut. A cut ends the
//     member's history: its earlier revisions then count as compacted (cut.go).
//
// Only step 4 needs a running metaetcd client (an engine). The earlier steps work
// without an engine, because an engine cannot start while a member's records are
// missing. A cut requires all clusters, but replacing a lost cluster requires intact
// records on the others. So while a cluster is lost, the command must run twice: before
// and after that replacement.
//
// # Invariants
//
//   - A repair writes only if some member has a foreign write, and if the repair
//     would not stop any process without the caller's consent. While some member
//     cannot be repaired, no cut is committed, and the repair writes only to members
//     whose records had foreign writes.
//   - If metaetcd has written a key since the foreign write, the key keeps metaetcd's
//     write, and gets the version that it would have had without the foreign write.
//   - A restored key has its earlier value, revisions and version, and is listed
//     under its earlier metaetcd lease. It is not attached to any of the member's own
//     etcd leases. A key whose lease has ended is not restored.
//   - A repair keeps all its state in the member's history and witness, so another
//     repair can continue after any step, or run at the same time.
//   - A repair's write commits only if no other repair or resharding has written to
//     the member since this repair read its history, and the member has no newer
//     topology (the record that assigns keys to members).
//   - A cut names one of the member's own etcd revisions. Every foreign write up to
//     that revision has been dealt with.
package repair
