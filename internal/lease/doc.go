// Package lease implements etcd's leases for keys that are spread over several
// members (etcd clusters). A further etcd cluster, the coordinator, keeps the time.
// Package service calls this package for the Lease API, and package write for puts
// that attach a key. See docs/architecture/leases.md for the protocol.
//
// A lease consists of:
//
//   - A timer, which is an etcd lease on the coordinator, and the sentinel, a
//     key attached to the timer. The lease is alive while its sentinel exists.
//     Keep-alives go only to the timer (timer.go, renew.go, renewers.go).
//   - A record, which is a key on every member. It holds the TTL, whether the lease
//     is live or dead, and a number that identifies this grant of the lease ID. A put
//     that attaches a key checks the record with a compare (member.go, cache.go).
//   - An entry for each attached key: an index key on the same member, by which the
//     lease's keys can be listed. The entry is written and deleted together with the
//     attached key.
//
// A member has no etcd leases, so it never deletes a key by itself. When the timer
// expires or is revoked, a process reaps the lease: it marks the lease's record dead
// on every member, deletes the attached keys with ordinary metaetcd writes, and
// removes the records (reap.go, mark.go, reaper.go, schedule.go, slots.go). For example,
// if an expired lease has /a on one member and /b on another, one transaction deletes
// both, and watchers see both deletes at the same revision. [Call.Revoke] lists the
// steps. Concurrent calls share the requests that write their records (group.go).
//
// If the coordinator loses its data, a rebuild restores the sentinels from the
// members' records. Each rebuild begins a new epoch, and a member rejects the writes
// of earlier epochs.
//
// # Invariants
//
//   - Each grant has a random number that is unique across all lease ids, so a
//     late request cannot affect a later grant of the same id.
//   - A lease's record is written to a member only after its sentinel was seen on the
//     coordinator, and in the same epoch. A rebuild moves the members to a new epoch
//     before it reads the records, so it misses no record, and restores every
//     sentinel that is needed. The timers are restored afterwards, once revisions can
//     be allocated again (restore.go).
//   - A live record is marked dead only if the lease's sentinel was seen to be
//     missing in the current epoch, or if the same grant's record on another member
//     is already dead.
//   - A dead record is removed, and a caller is told that the lease has ended, only
//     after every member was seen without a live record in that same epoch. So a
//     rebuild of the coordinator does not bring back a lease that has lost a key, or
//     whose end was reported. The exception is a lease whose record a delayed request
//     has put again.
//   - A lease's record is removed from a member only when that member has no entries
//     for attached keys left. No entry is added while the record is dead.
//   - A process attaches a key only if it has seen the lease's record on the member,
//     and after that the sentinel on the coordinator. The record alone is not enough,
//     because a delayed request may put a record after its lease has ended.
//   - A transaction that spans members takes a hold on a lease before it attaches
//     keys. Marking the lease dead waits for every hold that can still attach a key.
//     So that new holds cannot delay it forever, the reaping process rewrites the
//     record, and ignores the holds that are taken afterwards (holds.go).
//   - An unavailable member may lack a new lease's record, or keep an ended lease's
//     keys, until it recovers. A record on any one member proves that the lease was
//     granted.
//   - A lease's keys are deleted in one transaction, unless there are too many, a
//     member has reached its quota, or a member has been unavailable for
//     wire.NoLeaderAfter.
//   - An ended lease that waits for a member costs no goroutine and no request.
//   - A reap deletes a key only if it saw the key attached to the lease after the
//     record was marked dead, and the key has not changed since.
//   - ErrLeaseNotFound is returned only when the lease has neither a sentinel
//     nor a live record, so no key can be attached afterwards.
//
// Any process can repeat any step. The sentinels and records hold all that is
// needed to finish the work of a process that died.
package lease
