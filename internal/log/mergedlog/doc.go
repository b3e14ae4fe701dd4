// Package mergedlog merges the events of all members (the etcd clusters that hold the
// keys) into one log in memory. The log is ordered by stamp: the revision that a
// writer reserves for a write, and that clients see. The package also computes the
// closed revision, W, up to which the log is complete.
//
// The log is a pure data structure, with no network access, goroutines or timers.
// Package feed watches each member, and appends what those watch streams deliver.
// Packages read and watch serve clients from the log.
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
// If a reader were given only 12 and 15 as the state at revision 15, it would miss 13
// and 14. So the log releases an event to readers only once every stamp up to the
// event's own is closed, which means that the stamp's outcome is known.
//
// # Closing stamps
//
// A stamp is closed in one of two ways:
//
//   - By its mark. Each write to a member also puts a manifest: a record with one
//     entry, or mark, for each stamp in the request. A mark gives the stamp's outcome
//     and the keys that it touched. A mark on any member closes the stamp, because a
//     stamp is sent to one member only, and is marked on another member only if it
//     can never commit.
//   - By fences. A fence is a number that is stored on a member: with fence F, the
//     member rejects every stamp <= F. Once the stream of every member has delivered
//     such a fence, all stamps up to F are closed, because the stamps that did commit
//     came earlier in the same streams.
//
// W is the highest revision up to which every stamp is closed. It never decreases. If
// a new event arrives with a stamp at or below W, then a stamp was allocated wrongly
// or a member failed to reject it, and the log fails with [ErrClockBroken]. The log
// has no timeouts: [Log.MissingOn] reports the stamp that keeps W from advancing, and the
// caller closes that stamp by raising the fences.
//
// A key range depends only on the members that hold it, so the log also keeps a
// closed revision for each member ([Log.ClosedFor]).
//
// [Log.Since] returns events in stamp order up to W, with all events of a stamp together. An event
// is called released once W has reached its stamp. Memory is limited, so the log evicts old events,
// and readers then get them from the members' histories.
//
// # Cross-member transactions
//
// A transaction that writes on several members has one stamp. It first locks slots (hash buckets of
// keys) or whole members, and then takes its stamp. One member, its primary, stores the decision to
// commit. The writes commit in parts, each in one revision of one member. Fences can stop the
// decision, but not the parts that follow it. The transaction's stamp is closed once all parts have
// arrived.
//
// # Base and tail
//
// A member can be read only at its own etcd revisions, and possibly none of them
// holds exactly the stamps up to R. In the example, member a has stamp 15 at revision
// 70, but stamp 13 only at 71. Its state at R = 13 is therefore put together from a
// base and a tail. The base is the member's state at lo, its last revision before any
// stamp above R, here 69. The tail is the later events with stamps up to R, here 12
// and 13. Writes to one key commit in stamp order, so the tail can be applied in the
// order in which the member committed it.
//
// [Log.Snapshot] returns lo and the tail while the events are in memory. For older
// revisions, [Log.Lo] tells which of the member's revisions can hold the tail, from a
// small index that is kept longer than the events.
//
// # Requirements on streams
//
// A member's stream must deliver, in order, every revision after the revision passed to [Log.Open].
// The stream's position is the last member revision that it has delivered. Each revision must
// include the changes of the records (metaetcd's own keys, such as the manifests) that every
// process watches. The stream may deliver the events of users' keys, with their previous values,
// for only some ranges ([MemberRevision.Covered]), and only the deletes for others. Such a revision
// is called scoped. The log then knows of the other writes only from the manifests, which name keys
// but hold no values. It stores these writes as unread events ([Event.Unread]).
//
// The log relies on a fence only once the stream has reached a revision that has the fence. A
// response that reports the fence is not enough, because writes that committed before the fence may
// still be on their way in the stream.
//
// # Epochs and writes in doubt
//
// The clock that allocates stamps begins a new epoch whenever it is rebuilt. A member stores its
// epoch with its fence, and rejects the stamps of other epochs. A write is in doubt from when this
// process sends it until the process learns its outcome. [InDoubtWrites] learns such outcomes from
// the marks and fences in the streams.
package mergedlog
