// Package watch implements etcd's Watch service on top of a merged log. See
// docs/architecture/watches.md.
//
// # From the member to the channel
//
// Three packages have streams and watchers, and mean different things by them:
//
//	Package  A stream is                      A watcher is
//	feed     a Watch call to one member       a range that the process watches there
//	watch    a client's Watch call to a Hub   one watch of that client
//	bridge   the client's end of that call    a clientv3.Watcher, with all its watches
//
// Creating a watch waits while a new topology replaces the engine, if it opens a
// stream (engine.Process.Watch). Without a start revision, it also waits briefly
// until the feed follows its range (Hub.create). Each event then takes these steps:
//
//  1. The member commits the write, and sends it to the process's feed.stream. That
//     waits for a member that is unavailable, and resumes where it was.
//  2. The feed appends the event to the merged log. It waits there until its revision
//     is closed, which takes the outcome of every lower stamp. Once a member is overdue,
//     only the watcher's own members count (group.go).
//  3. The hub's dispatcher queues it for each stream that has a matching watcher. A
//     watcher that is behind gets it later, from the log or from the members' history.
//  4. The stream's sender makes a response. For a remote client, it waits for gRPC's
//     flow control.
//  5. In the library, bridge.watchStream passes the response to the watch's
//     subscription. It waits there, in memory, until the caller reads the channel.
//
// # Delivery
//
//	Source ── dispatcher ──┬── queue ── sender (stream 1) ── client
//	                       └── queue ── sender (stream 2) ── client
//	                                      ▲
//	Source (log or replay) ───────────────┘ catching up
//
// A hub has one dispatcher, which reads the log forward from its position
// (hub.go). It matches each event against an index of the ranges that synced
// watchers watch (index.go), and appends the matches to their streams' queues.
// Queued events are shared with the log. Each stream has one sender, which
// turns them into responses (send.go, progress.go). Every watcher gets its own
// structs around the shared bytes, because clients modify events in place. Only
// a stream that requires a leader polls, once a second, as in etcd (leader.go).
//
// A watcher is in one of three states:
//
//   - Synced: it is in the hub's index, and the dispatcher queues every event
//     above its position for it.
//   - Behind: it is in its stream's index and has a cursor, because it was
//     created at a past revision or the queue was full. After draining the
//     queue, the sender reads the log for it in chunks until it is synced again
//     (catchup.go).
//   - Replaying: it is behind, and the events at its cursor are not in memory.
//     A goroutine reads the members' history for it, and for other watchers of
//     the stream that lack about the same revisions or watch the same single
//     key (replay.go).
//
// So a slow consumer costs one queue and a cursor per watcher, and delays no
// other. Each queue has a limit, and so have all together (queue.go). A replay
// drops what it has read while its consumer is stalled.
//
// The hub reports the slowest watcher's revision to the source, which keeps a
// burst of events in memory, within its limits, until the watchers have
// received it.
//
// While a member is slow or unavailable, watchers that do not need it advance in
// groups (group.go).
//
// A log ends when the topology changes or compaction overtakes it. The hub then
// continues on the next one, and its watchers replay the revisions in between
// (source.go).
//
// # Invariants
//
//   - Hub.position only grows, and never passes the closed revision. Every
//     event up to it that a synced watcher needs is queued or sent.
//   - A watcher joins the index, under Hub.mu, only when everything up to the
//     position is queued or sent. When it leaves, an item in its stream's queue
//     records the revision from which it is behind. So no event is lost or
//     duplicated.
//   - A watcher that needs a member's events from before its cut is canceled
//     before its cursor moves, once. No other watcher is.
//   - One goroutine sends all responses of a stream, in queue order. The events
//     of one revision are in one response, or in consecutive fragments.
//   - The revision passed to Log.Needs is at or below every event that the
//     watchers existing at that time still need from the log.
//   - A progress notification at r is sent only when every watcher that it
//     speaks for has been sent everything up to r. Clients resume above r, so r
//     is never below the revision at which such a watcher was created, or one
//     that it has seen.
//   - The header of a response with events is never above the revision up to
//     which that watcher has been sent everything.
package watch
