// Package lease implements the leases of a meta cluster. See
// docs/architecture/leases.md for the protocol.
//
// A lease consists of:
//
//   - A timer, which is an etcd lease on the coordinator, and the sentinel, a
//     key attached to the timer. The lease is alive while its sentinel exists.
//     Keep-alives go only to the timer (timer.go, renew.go, renewers.go).
//   - A record on every member, which holds the grant, the TTL and whether the
//     lease is dead. A put that attaches a key compares it (member.go,
//     cache.go).
//   - An entry for each attached key, on the key's member. It is written and
//     deleted with the key.
//
// A member has no etcd leases, so it never deletes a key by itself. When the
// sentinel expires or is revoked, a process reaps the lease: it marks every
// record dead, deletes the attached keys with stamped transactions, and removes
// the records (reap.go, mark.go, reaper.go, slots.go). [Call.Revoke] lists the
// steps. Concurrent calls share their writes of records (group.go).
//
// Invariants:
//
//   - Each grant has a random number that is unique across all lease ids, so a
//     late request cannot affect a later grant of the same id.
//   - A record is written after its sentinel, and only in the epoch in which
//     the sentinel was seen. A rebuild raises the members to a new epoch before
//     it reads the records, so it restores every sentinel that is needed.
//     Their timers follow once the clock exists (restore.go).
//   - A live record is marked dead only in an epoch in which the grant
//     had no sentinel, or if another of its records is already dead.
//   - A dead record is removed, and the end of a lease is reported, only after
//     every member was seen without a live record in that epoch. So a rebuild
//     restores no lease that has lost a key, or whose end a call has reported,
//     except from a late record.
//   - A record is removed only when its member has no entries of the lease. A
//     dead record gains no entries.
//   - A key is attached under a record only if the process has seen the
//     sentinel after that record, because a late write may put a record after
//     its lease was reaped.
//   - A mark waits for every hold that can attach a key, and for no hold that is
//     taken after the reaper has rewritten the record (holds.go).
//   - An unavailable member may lack a grant's record, or keep an ended lease's
//     keys, until it recovers. One record anywhere proves the grant.
//   - A lease's keys are deleted together, unless it has too many, a member is
//     full, or one has been unavailable for wire.NoLeaderAfter.
//   - A key is deleted only if it is unchanged since it was seen attached under
//     a dead record.
//   - ErrLeaseNotFound is returned only when the lease has neither a sentinel
//     nor a live record, so no key can be attached afterwards.
//
// Any process can repeat any step. The sentinels and records hold all that is
// needed to finish the work of a process that died.
package lease
