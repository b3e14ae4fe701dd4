// Package mergedlog merges the events of all members into one log in stamp
// order, and computes the closed revision, W, up to which that log is complete.
// It is a pure data structure: the caller appends what the members' streams
// deliver, and the package has no network access, goroutines or timers.
//
// # Ordering
//
// A writer allocates its stamp before its write commits. Stamps therefore
// commit out of order, and those of a crashed writer never commit:
//
//	member a, revision 70: stamps 12, 15
//	member b, revision 31: stamp 14
//	member a, revision 71: stamp 13
//	stamp 16: its writer has crashed
//
// A reader that received 12 and 15 as revision 15 would miss 13 and 14. So the
// log releases an event only once every stamp up to its own is closed.
//
// # Closing stamps
//
// A stamp is closed in one of two ways:
//
//   - By its mark. The manifests of a member revision list each stamp that
//     arrived, its outcome, and the keys that it touched. A mark on any member
//     closes the stamp, because a stamp is sent to one member only, and is
//     marked elsewhere only if it can never commit there.
//   - By fences. A member with fence F rejects every stamp <= F. Once the
//     stream of every member has delivered such a fence, all stamps up to F are
//     closed, because those that committed came earlier in the same streams.
//
// W is the highest revision up to which every stamp is closed. It never
// decreases. An event at or below W proves that the clock or a guard is broken,
// and the log fails with [ErrClockBroken]. The log has no timeouts: [Log.Gap]
// reports the stamp that blocks W, and the caller closes it by raising the
// fences.
//
// A key range depends only on the members that hold it, so the log also keeps a
// closed revision for each member ([Log.ClosedFor]).
//
// [Log.Since] returns events in stamp order up to W, with all events of a stamp
// together.
//
// # Base and tail
//
// A member can be read only at its own revisions, and possibly none of them
// equals the state at revision R. In the example, member a has stamp 15 at
// revision 70, but stamp 13 only at 71. Its state at R = 13 is the base, its
// state at lo = 69, the last revision before any stamp above R, plus the tail,
// the later events with stamps up to R: 12 and 13. Writes to one key commit in
// stamp order, so the tail can be applied in the member's order. [Log.Snapshot]
// returns lo and the tail while the events are in memory. [Log.Lo] bounds the
// member revisions that can hold the tail, using a compact index that reaches
// further back.
//
// # Requirements on streams
//
// A member's stream must deliver, in order, every revision after the one passed
// to [Log.Open]. It may limit user events, with their previous values, to some
// ranges ([MemberRevision.Covered]). The log then knows the other writes only
// from the manifests. A fence counts once the stream reaches the revision at
// which it holds, not when a response reports it, because writes that committed
// before the fence may still be on their way in the stream.
package mergedlog
