// Package crosstxn runs transactions by two-phase commit. It handles those that
// span several members, are too large for one request, put and delete the same
// key, or have lost to other writers too often.
//
// # Protocol
//
// The writer locks the keys on each participant and reads them under the locks
// (lock.go). It evaluates the transaction, takes a stamp, and writes the
// decision to one participant, the primary, in the same request as the
// primary's own part (decide.go). That is the commit point. The other parts are
// then applied, and the last part on each member releases its locks (apply.go).
// Finally the decision is removed (cleaner.go).
//
//	primary   read ──────── decision + first part ──────────── remove decision
//	others    lock, read ─────────────────────────── parts
//
// The primary is normally not locked, because the decision pins its keys. It is
// locked, and first, if more than single keys are involved. After its pins
// fail, or a lock conflict while it needs locks on several members, the writer locks
// all participants in member order.
// Concurrent simple transactions share their requests (batcher.go). If a
// transaction writes on only one member, the others get no part (compared.go).
//
// The writer may die at any point. Other processes then see its locks in the
// members' streams, and finish or abort the transaction (resolver.go,
// recovery.go).
//
// # Invariants
//
//   - A decision commits only if the primary is unchanged since it was locked
//     or read, the epoch is that of the locks, and the transaction has not been
//     aborted.
//   - No user key changes before the decision, and the transaction cannot be
//     aborted after it. Each part takes effect once, however often and by
//     whichever process it is sent. The parts of one member are sent in order.
//   - A resolver breaks locks only after it has put an abort record in the
//     place of the decision, so only one of the two can exist.
//   - A transaction that waits for a lock holds none, unless it is reserving a
//     whole member. Those transactions lock in member order, so there is no
//     deadlock.
//   - A decision is removed only after all its parts are applied. A leftover
//     decision is harmless, because applying it again changes nothing.
//   - Resolvers leave a transaction alone for its lock TTL, and at least for
//     the grace period. A writer whose locks were broken doubles its TTL.
//
// [Runner.Run] is the writer's entry point. [Runner.NewResolver] and
// [Runner.FinishDecided] recover what other writers left behind.
package crosstxn
