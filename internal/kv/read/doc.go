// Package read serves ranges, range streams and read-only transactions, and
// computes the responses of transactions that wrote.
//
// Every read sees one snapshot of its members at one revision. For each member,
// the snapshot is a base, read at a member revision, and a tail of later events
// (snapshot.go). The merged log or the member's history locates both. The
// revision depends on the kind of read (key.go, revision.go):
//
//   - A linearizable read uses a closed revision that covers a reading of the
//     clock started after the call.
//   - A serializable read covers the highest revision that this process has
//     returned. It does not contact the coordinator.
//   - A read at a given revision uses that revision, and fails if it is
//     compacted or in the future.
//
// A read waits only for the members that can hold its keys. See
// docs/architecture/reads.md.
//
// Invariants:
//
//   - A revision is read only once it is closed for the range, so nothing can
//     still commit there at or below it.
//   - A linearizable read covers every write that any process acknowledged
//     before it. A serializable read covers every revision that this process
//     returned before it.
//   - A response reflects one revision, however many members, chunks, attempts
//     and logs it takes.
//   - Compaction is an error only if the request named the revision
//     (RequestedRevisionError). Otherwise this process is behind, so it catches
//     up and reads again.
//   - A read stops waiting for a clock value when the epoch changes, because a
//     rebuilt clock may never reach that value.
//   - A speculative read is returned only if the clock confirms that its
//     revision is current, or the log that its keys have not changed since.
//   - A transaction's response is computed on the snapshot below its stamp,
//     with its own earlier writes applied in order.
package read
