// Package crosstxn runs transactions by two-phase commit. Package write passes it the
// transactions that cannot commit in one request to one member (an etcd cluster that
// holds some of the keys). Such a transaction spans several members, is too large for
// one request, puts and deletes the same key, or has conflicted with other writers
// too often.
//
// The process that runs a transaction is its writer, and the members on which it locks keys are its
// participants. A premise is the state that it assumes for a key that it only compares, and does
// not lock. A part is a set of the transaction's writes that one participant applies in one
// request. The decision is a stored record which says that the transaction has committed, and lets
// any process apply the remaining parts. The participant that stores the decision is the primary.
// If a writer dies, the resolver of any process applies the remaining parts. If there is no
// decision, the resolver stores an abort record in its place, and releases the locks.
//
// A lock is stored on a member, and covers either the whole member or one slot, a hash bucket of
// keys. A latch is the counterpart of a lock in a process's memory. A plan is the analyzed request
// of a transaction, and a run is the list of operations that the plan executes on a given state.
// The feed is the process's watch streams on the members, together with the log into which it
// merges them. A member is full if etcd refuses its writes for lack of space.
//
// docs/architecture/protocol.md has the protocol, with a diagram.
//
// # Files
//
//   - Locking and reading the keys: lock.go. Which participant comes first: order.go.
//   - Which participant is the primary: primary.go.
//   - Who waits for whom: latches.go within a process, waitdie.go beside a slow member,
//     turns.go between zones.
//   - Writing the decision, which is the commit point: decide.go.
//   - Applying the other parts, and removing the decision: apply.go, cleaner.go.
//   - Sharing requests among simple transactions: batcher.go, batch.go.
//   - Comparing keys without locks: premises.go, proof.go. Which keys change too often for
//     that: changing.go.
//   - Transactions that write on one member, and lock compared keys on others: compared.go.
//   - Finishing or aborting a dead writer's transactions: resolver.go, recovery.go.
//   - Failing the transactions that wait for a full member: full.go.
//
// The primary is normally not locked. Instead, the request that writes the decision
// has pins: compares which check that the primary's keys have not changed since they
// were read. If the transaction needs more than single keys there, such as a range,
// the primary is locked, before the other participants. The writer falls back to
// locking all participants, in the fixed order of the members, in two cases: a pin
// has failed, or the writer needs locks on several members and has met another
// transaction's lock.
//
// # Invariants
//
//   - A decision commits only if the transaction's keys on the primary are unchanged
//     since they were locked or read, the transaction has not been aborted, and the
//     locks were taken in the current epoch. A new epoch begins whenever the counter
//     that allocates stamps is rebuilt.
//   - A decision commits only if its premises hold at its stamps.
//   - No user key changes before the decision, and the transaction cannot be
//     aborted after it. Each part takes effect once, however often and by
//     whichever process it is sent. The parts of one member are sent in order.
//   - A resolver removes an undecided transaction's locks only after it has put an
//     abort record where the decision would be stored. So a transaction cannot have
//     both a decision and an abort record.
//   - A transaction that waits for a lock holds no locks, unless it is reserving a
//     whole member for itself, has locked a slow member, or finds the key of a premise
//     locked. These waits have a time limit, after which it releases its locks, so there
//     is no deadlock.
//   - A decision is removed only after all its parts are applied. A leftover
//     decision is harmless, because applying it again changes nothing.
//   - Resolvers leave a transaction alone until the TTL of its locks has passed, and
//     at least for the grace period that every slow write gets. If a resolver has
//     removed a live writer's locks, the writer retries with twice the TTL.
//
// Many rules only serve progress. The comment of such a rule has its gain, measured in
// simulated time with the rule switched off, or names a test that fails without it.
//
// [Runner.Run] is the writer's entry point. [Runner.NewResolver] and
// [Runner.FinishDecided] recover what other writers left behind.
package crosstxn
