// Package engine assembles one process of a meta cluster. An [Engine] has the
// components for one version of the topology: it creates and connects them, and
// opens and closes them in order. A [Process] has what outlives a version: the
// connections, the watch hub and the metrics. It routes requests to its engine,
// and replaces that when the topology changes.
//
//	write ── crosstxn ── read ── feed ── member
//	  └──────── commit, clock, lease ───────┘
//
// open.go and close.go define the order of startup and shutdown, engine.go
// supervises the feed, and process.go and route.go replace the engine. The package
// also implements compaction, health checks and metrics.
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
