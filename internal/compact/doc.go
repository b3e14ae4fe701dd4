// Package compact discards a meta cluster's history below a revision. compact.go maps
// that revision to one of each member, nospace.go does so while members are full or
// damaged, deleted.go frees what that revision itself has deleted, and auto.go compacts
// on etcd's schedules, also while no key changes (standstill.go). direct.go compacts
// without a process or a coordinator.
//
// # Invariants
//
//   - A member keeps every revision that a read or a watch at the compacted revision
//     needs, also in the periods before a move. Only after a large delete at that
//     revision on a member that is short of space, or after a Direct, must a watch
//     begin at the next.
//   - Repeating a compaction finishes one that was interrupted.
//   - A member that is full or damaged does not keep the others from freeing space.
package compact
