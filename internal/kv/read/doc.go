// Package read serves Range and RangeStream requests and read-only transactions. It
// reads from the members (the etcd clusters that hold the keys), and merges their
// results into the response that a single etcd would give. Package service calls it
// for clients' reads. Package write calls it to compute the responses of transactions
// that wrote.
//
// A write reserves its revision, called a stamp, from a shared counter, the clock,
// and commits later. Writes can therefore commit out of order. A revision is closed
// once this process knows the outcome of every stamp up to it. For example, if a list
// finds the clock at 10 while the write with stamp 9 is in flight, the list waits for
// that write's outcome, and then reads each member as of revision 10.
//
// Every read sees a snapshot of its members at one revision, R. Each member numbers
// its own etcd revisions, and possibly none of them holds exactly the writes up to R.
// So a member's snapshot has two pieces (snapshot.go). The base is the member's keys
// just before its first write above R. The tail is the writes up to R that the member
// committed after that point. Package mergedlog locates base and tail for recent
// revisions, and package history for older revisions.
//
// The revision of a read depends on its kind (key.go, revision.go):
//
//   - A linearizable read gets the clock's value after the call has begun, and uses a
//     closed revision that is at least as high.
//   - A serializable read uses a revision that is at least as high as any that this
//     process has returned. It does not contact the coordinator, the etcd cluster
//     that stores the clock.
//   - A read at a given revision uses that revision, and fails if it is
//     compacted or in the future.
//
// A read waits only for the members that can hold its keys. If the revision of a
// serializable read does not close on those members within 2 s, the read uses their
// closed revision, but never less than the process has returned.
//
// # Terms
//
//   - A pair is a key with its value and revisions, an mvccpb.KeyValue. A member stores the
//     revisions that users see in a header at the start of the value. A pair is in the user's
//     view once its fields have been set from that header, and the header has been removed.
//   - A member revision is a member's own etcd revision, which users never see.
//   - The log is the merged log: the recent events of all members, which the process receives
//     on one watch stream per member. The feed is one unbroken run of those streams together
//     with the log. It ends, and is reopened, if a compaction overtakes a stream.
//   - A read set lists the key ranges that a response depends on. A revision is closed for a
//     read set once no write at or below it can still commit in those ranges.
//   - A revision is recorded as returned before a caller gets it, so that no later response of
//     this process has a lower revision.
//   - A process holds the clock while it is the only process and allocates stamps in memory.
//     Another process can revoke the hold by rebuilding the clock, which begins a new epoch.
//   - The state cache remembers the header and the member revisions of recently used keys.
//
// # Speculation
//
// A linearizable get of one key is speculative, to save a round trip. The process reads
// the key at its closed revision, say 50, and reads the clock at the same time. If the
// clock says 53, and the log shows that the writes 51 to 53 did not change the key, the
// process returns what it has read. Otherwise it reads the key again. Transactions that
// write nothing do the same, and so do the requests of etcd's locks for the oldest or
// newest key of a range. Other lists wait for the clock first, because a failed
// speculation would read a large list twice.
//
// # Memory
//
// A key's revisions are in a header inside its value, and etcd cannot return only that
// header. So some lists without values must read the values too. They read a few
// megabytes at a time, and keep only the headers (base.go). As in etcd, RangeStream
// estimates the size of a chunk from the earlier chunks, so one chunk is larger where
// large values follow small values.
//
// # Invariants
//
//   - A revision is read only once it is closed for the range, so nothing can
//     still commit there at or below it.
//   - A linearizable read covers every write that any process acknowledged
//     before it. A serializable read covers every revision that this process
//     returned before it.
//   - A response reflects one revision, even if the read spans several members, is
//     split into chunks, is retried, or outlasts a restart of the process's watches
//     on the members.
//   - A read fails because of compaction only if the request named the revision
//     (RequestedRevisionError). If the process chose a revision that turns out to be
//     compacted, the process catches up and reads again.
//   - If the clock is rebuilt, which begins a new epoch, a read stops waiting for the
//     value that it got from the old clock. The rebuilt clock may never reach that
//     value.
//   - A speculative read asks the members before the clock has answered. Its result
//     is returned only if the clock confirms that the read's revision is current, or
//     the members' events show that its keys have not changed since.
//   - The response to each operation of a transaction is computed on the snapshot
//     just below the transaction's stamp, with the transaction's earlier writes
//     applied in order.
//   - No compaction keeps a committed transaction from reading that snapshot, as long
//     as the members' streams keep up (retain.go, rewind.go).
package read
