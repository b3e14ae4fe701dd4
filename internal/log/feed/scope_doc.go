// Package scope decides what a process follows of one member, and puts together what the member's stream brings. It is pure: it is told what
// came, and says which watchers to open and to close.
//
// A process has to know every revision of a member: which stamps came, what became of them and what they touched. That is in the records
// that everybody follows, and takes little. What keys hold it needs only where somebody watches them. So a stream has
//
//	a leading watcher, which brings every revision: of the followed records, or of everything
//	one watcher for each range of keys that somebody watches, unless the leading one brings everything
//
// and a revision is handed out when all that its manifests name in those ranges has come. What others touched is known by its name; whoever
// needs it reads it from the member.
//
// # Invariants
//
//   - Revisions are handed out in order, each once, without a gap: every revision of a member has a followed record. One that
//     the stream skips was written by somebody else ([errRevisionSkipped]): then everything is followed from there on, so that the log finds
//     out what it is.
//   - What [mergedlog.MemberRevision.Whole] names is there. Watchers are a way to have it early, never the only one: one that is lost, late or
//     compacted makes keys unread, and nothing else.
//   - A range that is [Scope.Covered] stays in Whole, in all later revisions of the stream, until it is left; and those that a next stream has
//     to catch up with, unless it is not certain that all of them has come.
//   - Who brings every revision changes only when the other one has come as far, with all ranges covered.
//   - A revision waits for a range only if its watcher was seen to keep up.
package feed
