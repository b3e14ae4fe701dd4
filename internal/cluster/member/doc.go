// Package member is a process's client for one member: a whole etcd cluster that
// holds some of the keys. It sends requests, parses the records (metaetcd's own keys)
// on the member, tracks whether the member is available, and caches the state of keys
// ([StateCache]). Package engine creates a [Member] for each member, and the packages
// for reads, writes and leases share it.
//
// A Member knows nothing about other members, or about how revisions are allocated
// and ordered across them. For example, to read /a at the client's revision 900, the
// caller first works out that this is the member's own etcd revision 310, and then
// asks the Member for /a at 310.
//
// # Invariants
//
//   - [Member.Send] sends a write once per call. A caller that knows a request
//     to be idempotent retries it with [wire.RetryTransient] or [RetryRead].
//   - A read is either linearizable, or names one of the member's etcd revisions that
//     this process has seen. Any server may serve a read at such a revision, and if
//     that server lags, the read is repeated linearizably. The exception is a
//     serializable [Member.ReadKeys]. Its result may be stale, so a write that relies
//     on it must verify it with compares.
//   - [Member.Raise] raises the member's fence, the revision up to which the member
//     rejects writes that arrive late. It never lowers the fence, and has an effect
//     only if the member is in the caller's epoch (the generation of the revision
//     counter).
//   - No read, count or event includes a stray: a key that is on this member because
//     of resharding, but that another member owns. See [Strays].
//   - Once Config.Stopped returns an error, no transaction is sent.
//   - Every error from a member names the member.
//
// All methods return when their context ends. Txn and the reads at a revision also
// return when the process stops. Stopping the process does not interrupt Send, Raise,
// Revision, WaitAvailable or ScanForeignKeys.
package member
