// Package repair undoes the writes that other clients have made on members. See
// docs/architecture/recovery.md.
//
// [Run] works in rounds, until one finds nothing (repair.go):
//
//  1. Find what was touched on each member, from its keys (site.go) and from its
//     log (follow.go).
//  2. Mark the damaged members in their witnesses, so that processes keep away.
//  3. Return each key and record to the state that it had before (undo.go).
//  4. Commit a cut, after repeating steps 1 and 3 in its freeze (cut.go).
//
// Only step 4 needs an engine, which could not open on a member that lacks records.
//
// # Invariants
//
//   - Nothing is written unless some member has a foreign write, and no process would
//     be stopped against the caller's will. Beside a member that cannot be repaired,
//     only those with foreign writes to records are written to, and nothing is cut.
//   - A key that metaetcd has written since the foreign write keeps that write, and
//     has the version that it would have had.
//   - A restored key has its earlier value, revisions, version and lease entry, and
//     no etcd lease. A key whose lease has ended is not restored.
//   - All state is in the member's log and its witness, so another run can continue
//     after any step, or work at the same time.
//   - A write commits only if no other repair or move has written to the member
//     since the log was read, and the member has no later topology.
//   - No foreign write at or below the cut's member revision is left.
package repair
