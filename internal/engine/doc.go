// Package engine assembles one process of a meta cluster. It creates the
// components, connects them, opens and closes them in order, and decides when
// the process must stop. It also implements compaction, health checks and
// metrics.
//
//	write ── crosstxn ── read ── feed ── member
//	  └──────── commit, clock, lease ───────┘
//
// open.go and close.go define the order of startup and shutdown, and engine.go
// supervises the feed.
//
// # Invariants
//
//   - Open returns either a working engine, or an error with nothing left
//     running.
//   - There is one feed at a time. If a compaction overtakes it, a new feed
//     replaces it, and requests wait meanwhile. Any other failure of the feed
//     means that the members violate the protocol, and stops the process.
//   - A process stops once, with one cause. A closed process finishes the work
//     that it began. A failed process sends nothing more to members, and
//     returns the cause to all current and later requests.
//   - Background tasks run under the Stopper, and [Engine.Close] waits for
//     them.
package engine
