// Package backup records a meta cluster continuously, and restores any moment of
// the record. docs/architecture/backup.md describes the stored format.
//
// A run writes the watch of all keys into segments (recorder.go), together with
// the leases and users (observer.go). Each segment names the one before it. A
// snapshot names the segment that was the last when it began (snapshots.go). The
// files that are linked in this way form a chain, and a broken watch begins a
// new one. Files are named after their checksum and never change, so runs need
// no lock: a second run adds a branch to the chain.
//
// A span is a path of segments without a gap, with the snapshots on it
// (spans.go). Restores (restore.go) and retention (retention.go) work on spans,
// which follow from the names of the files (catalog.go). Stored times (clock.go)
// decide nothing but the state that a time means (state.go).
//
// log.go lists the recorded writes, and putback.go writes some keys of a state to
// the running meta cluster. Package backup has the commands.
//
// # Invariants
//
//   - A restore to a revision gives the keys of that revision, or fails. It never
//     crosses a missing or damaged file, and never takes the state before such a
//     file for the newest.
//   - A restore to a time has no write that was made after it, by the run's
//     clock. It says so if another run's clock disagrees or the time is in a
//     gap, and never falls back into one.
//   - A step of the wall clock changes no order, schedule, deletion or age.
//   - A chain has one history. No segment crosses a cut, or continues the chain
//     of another meta cluster or of one that has gone back.
//   - The age is that of a state that can be restored, and that had every write
//     acknowledged by then.
//   - Retention keeps every moment within --keep, the newest state, and the last
//     state before each cut.
//   - Unless told to overwrite, PutBack changes no key that exists.
//   - A run holds at most one segment in memory.
package backup
