// Package feed connects a process to the members' streams. The streams fill a
// merged log, a fencer closes the gaps in it, and reads and watches are served
// from it. A [Feed] is one unbroken run of all streams. [Current] holds the
// feed in use and the state that outlives feeds.
//
// open.go opens a feed, and full.go lets it do so beside a full member.
// stream.go runs one member's stream, the scope files choose the watchers on
// that stream, and the fencer files close gaps, with abandoned.go if a member is full.
// view.go serves snapshots, and watched.go and replay.go serve the watch hub.
//
// # Invariants
//
//   - A feed misses nothing. Each stream delivers, in order, every revision
//     after the one at which the member's records were read. A broken stream
//     resumes at the log's position. If that is compacted, the feed ends with
//     mergedlog.ErrOverrun.
//   - A member is opened in this order: records, leases, log, stream, and then
//     the revisions that in-doubt writes have missed. Once all streams run, the
//     feed reads the clock, fences every member at that reading and starts the
//     log there. So the first closed revision covers every write that was
//     acknowledged before Open began.
//   - A full member counts as fenced only up to where every stamp is known to be
//     settled. No stamp closes above the highest stamp or fence of the members.
//   - A feed serves one version of the topology. Each stream stops before the
//     revision that records the next, and the next engine opens its own feed.
//   - A stream ends before a foreign revision, and the feed goes on without that
//     member.
//   - A feed ends once, with a cause. Before anything observes the end, the log
//     has failed with that cause or an error that it wraps.
//   - When Close returns, the feed's goroutines have exited. Its log remains
//     readable.
//   - Current.Known and Current.Closed never decrease, even between feeds.
//   - The state cache is refreshed before an event is visible in the log. The
//     refresh adds no keys to the cache.
package feed
