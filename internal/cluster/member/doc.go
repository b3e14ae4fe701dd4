// Package member is a process's client for one member cluster. It sends
// requests, parses the member's records, tracks its availability, and caches
// the state of keys ([StateCache]). A Member knows nothing about other members,
// the clock or the merged log.
//
// # Invariants
//
//   - [Member.Send] sends a write once per call. A caller that knows a request
//     to be idempotent retries it with [wire.RetryTransient] or [RetryRead].
//   - A read is either linearizable, or names a member revision that this
//     process has seen. Any server may serve the latter; if it lags, the read
//     is repeated linearizably. The exception is a serializable
//     [Member.ReadKeys], whose result may be stale and must be verified by
//     guards.
//   - [Member.Raise] raises a fence only in the caller's epoch, and never
//     lowers it.
//   - No read, count or event shows a stray; see [Strays].
//   - Once Config.Stopped returns an error, no transaction is sent.
//   - Every error from a member names the member.
//
// All methods return when their context ends. Txn and the reads at a revision
// also return when the process stops. Send, Raise, Revision, WaitAvailable and
// ScanForeignKeys do not.
package member
