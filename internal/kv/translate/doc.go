// Package translate turns a user's transaction into requests to members, and
// their responses back into the user's view. It does no I/O and reads no clock.
//
// A transaction goes through four steps:
//
//  1. ValidateTxn rejects what etcd would reject (validate.go).
//  2. NewPlan finds the keys, ranges and members that any branch may touch
//     (plan.go).
//  3. Plan.Evaluate chooses the branches on a known state and returns a Run. It
//     is repeated for each attempt (evaluate.go).
//  4. Plan.Guard adds a stamp and the guards under which the writes commit only
//     if that state still holds (guard.go). A Batch sends several such
//     operations in one request (batch.go).
//
// Transactions over ranges use Plan.BuildExclusive instead (exclusive.go).
// Cross-member transactions use two-phase commit (participant.go, twophase.go,
// abort.go).
//
// The requests maintain these invariants (see docs/architecture/writes.md and
// transactions.md):
//
//   - A stamp T commits on a key only above every stamp that wrote, deleted or
//     compared the key. Each touched slot is guarded by Value(slot) < T, and
//     each touched key by a pin or by Value(key) < T.
//   - Every key that a compare or a create revision depends on is pinned to the
//     member revision at which it was read, so the member rejects an evaluation
//     of stale state.
//   - An operation that commits, or is rejected individually, is marked in a
//     manifest of the same member revision. A batch that is rejected as a whole
//     writes nothing, and a separate request marks its stamps (Batch.Mark).
//   - No member revision both deletes and puts a key. A transaction that does
//     both takes several revisions, under locks (rounds.go).
//   - When an operation's own guards reject it, the response carries the
//     current state of the pinned keys, so the next attempt needs no read.
package translate
