// Package history reads revisions that are older than the merged log, because
// they were evicted or precede the process. The members keep them back to the
// last compaction.
//
// # Order
//
// A member's history is in commit order, not in stamp order. A reader at
// revision R needs two member revisions:
//
//	lo(R)  the last revision before any stamp > R
//	hi(R)  the last revision that may hold an event with a stamp <= R
//
// The state at R is the state at lo(R) plus the events in (lo(R), hi(R)] with
// stamps <= R ([History.Snapshot]). A snapshot finds these events by reading
// each revision's manifests, because a watch would make etcd read everything
// since then and block writes meanwhile. The events from stamp F on begin after
// lo(F-1). Those of stamp S are complete once every member has been read up to
// hi(S) ([History.Replay]).
//
// From the log's start on, the log's index has both bounds. The start is
// fenced, so hi(start) bounds all earlier stamps on every member. For those:
//
//   - lo(R) is found by bisection. The `clock` record is the running maximum of
//     stamps, and can be read at any revision that is not compacted.
//   - hi(R) is found from the same record, which also holds the closed revision
//     that its writer knew. No stamp <= R commits after a revision at which
//     that is at least R. It lags while a member is unavailable, but an
//     overestimate of hi(R) is still correct and suffices for a snapshot.
//   - A replay needs hi for every stamp, so it reads the stamps of all events
//     from lo(F-1) on. They are read once, from the manifests, into an
//     index that all callers share. The index reaches back only as far as
//     requested, because a watch from the distant past is expensive for etcd.
//
// A single key needs neither bound: [History.Snapshot] and [History.ReplayKey]
// use point reads for it.
//
// A replay receives the manifests, and the values of its own keys (scope.go).
//
// # Sharing
//
// Many replays often need the same revisions at once. They share the members'
// watches (shared.go), and their reads of unread events (recent.go). A replay
// never waits for a slower one, and fails only for revisions that it needs.
//
// # Compaction
//
// Compacting at R compacts each member at its lo(R-1), so that all events with
// stamps >= R remain, with their previous values. A member compacted at
// revision C still has everything after R exactly if its clock at C is at most
// R. C can then replace lo(R) as the base. Otherwise compaction has overtaken
// the reader.
//
// Release 0.2 may have left the `clock` record too low or too high at some
// revisions. legacy.go corrects both from the manifests.
package history
