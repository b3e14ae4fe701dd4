// Package backup continuously records every write to a meta cluster (several etcd
// clusters that act as one), for point-in-time restore. For example, to restore
// revision 58, it reads a snapshot of revision 44 and applies the recorded writes
// from 45 to 58. `metaetcd backup` and `metaetcd import` call it.
// docs/architecture/backup.md describes the stored format.
//
// A run, one process of `metaetcd backup run`, watches all keys. It writes the events
// of each interval into a file called a segment (recorder.go), together with the
// leases and users (observer.go). Each segment names the previous segment. A snapshot
// holds all keys, and names the segment that was the newest when the snapshot began
// (snapshots.go). Files that are linked in this way form a chain. If the watch cannot
// continue, as after a compaction, a new chain begins. Files are named after their
// checksum and never change, so runs need no lock: a second run adds its own branch
// to the chain.
//
// A span is a sequence of linked segments in which no file is missing, with its
// snapshots (spans.go). Restores (restore.go) and retention (retention.go) work on
// spans, which are computed from the file names alone (catalog.go). The timestamps in
// the files (clock.go) do not order them, and serve to find the state for a restore
// to a given time (state.go).
//
// While a member is out of service, the run records the other members in a second,
// partial backup (outage.go, source_partial.go), which readers are told of (partial.go).
//
// log.go lists the recorded writes, and putback.go restores selected keys into the
// running meta cluster. The commands are in command/backup.
//
// # Invariants
//
//   - A restore to a revision gives the keys of that revision, or fails. It never
//     skips a missing or damaged file, and never presents the state before such a
//     file as the newest state.
//   - A restore to a time includes no write that was made after that time, by the
//     recording run's clock. The restore fails if another run's clock disagrees, or if
//     the time is in a gap with writes: a period in which the run did not keep up.
//   - A jump of the wall clock does not change the order of the files, when they are
//     written or deleted, or the reported age of the backup.
//   - A chain records one unbroken history. No segment crosses a cut, the break in
//     history when one of the etcd clusters is repaired or replaced. Nor does a
//     segment continue the chain of another meta cluster, or of a meta cluster that
//     has since been rolled back.
//   - If the backup's age is reported as 5 seconds, then a state can be restored that
//     has every write acknowledged up to 5 seconds ago.
//   - Retention keeps the files needed to restore every point in time within --keep,
//     the newest state, and the last state before each repair or replacement of a member.
//   - Every time that a command prints for a backup's newest state is one by which
//     that state was complete.
//   - The main backup has only states that existed. A partial state has the recorded
//     members at one revision, and each absent member at the revision of its label.
//     Only a transaction that includes an absent member can be incomplete in it. No
//     restore chooses a partial state unless it is given that directory, and a restore
//     of the newest state fails if the other backup has newer keys (choice.go).
//   - Unless told to overwrite, PutBack changes no key that exists.
//   - A run holds at most one segment in memory.
package backup
