// Package engine assembles one process of a meta cluster, and routes its requests. An
// [Engine] has the components for one version of the topology: it creates and connects
// them, and opens and closes them in order. A [Process] has what outlives a version:
// the directory of clusters, the monitor of damage, the watch hub and the metrics. It
// routes requests to its engine, and replaces that when the topology changes.
//
//	write ── crosstxn ── read ── feed ── member
//	  └──────── commit, clock, lease ───────┘
//
// The files, by job:
//
//   - Startup and shutdown: open.go and close.go give the order. connect.go,
//     members.go, txnops.go and missing.go reach and check the clusters.
//   - Assembly: engine.go configures the components and supervises the feed. past.go
//     adds the layouts before a move, and damage.go each member's guard.
//   - Routing: process.go replaces the engine, and route.go repeats a request on the
//     next. leader.go, unavailable.go and identity.go end or explain one that waits for
//     a cluster.
//   - What outlives an engine: watch.go attaches the hub, auth.go the users, and
//     host.go and update.go a mover.
//
// The engine itself dials nothing (package directory), commits no topology (admin/freeze),
// compacts nothing (compact) and reports nothing (observe).
//
// # Invariants
//
//   - Open returns either a working process, or an error with nothing left
//     running.
//   - An engine has one feed at a time. If a compaction overtakes it, a new feed
//     replaces it, and requests wait meanwhile. Any other failure of the feed
//     means that the members violate the protocol, and stops the process.
//   - An engine takes stamps and closes revisions only in epochs of its version.
//   - A request is routed again only if it has had no effect, or can continue
//     where it was.
//   - A process stops once, with one cause. A closed process finishes the work
//     that it began. A failed process sends nothing more to members, and
//     returns the cause to all current and later requests.
//   - Background tasks run under a Stopper, and [Process.Close] waits for them.
package engine
