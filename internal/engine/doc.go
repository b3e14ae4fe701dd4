// Package engine assembles the components behind one metaetcd client, and routes
// requests to them. The root package opens a [Process] for each client, and package
// service passes that client's requests to it.
//
// Most components depend on the topology: the versioned record that lists the members
// (the etcd clusters that hold the keys) and assigns keys to them. An [Engine] has
// the components for one version of the topology, and opens and closes them in order.
// The Process has what is kept across versions: the connections to the clusters, the
// detection of damaged members, the clients' watches and the metrics. It replaces its
// engine when the topology changes. For example, if resharding moves /a from ash to
// birch while a put of /a is waiting, the put fails on the old engine without effect,
// and the Process repeats it on the new engine.
//
// The comments in this package also use these terms:
//
//   - An engine is superseded once it has stopped because the topology has changed.
//   - The feed is the process's set of watch streams on all members, with the merged log of their
//     events. The clock is the coordinator's revision counter, and a stamp is a revision that the
//     clock has allocated to a write.
//   - A member is damaged if it no longer holds what metaetcd wrote, for example after a restore or
//     a write that bypassed metaetcd. Its guard (a damage.Guard) detects that, with the help of
//     witnesses: stored records of the latest state that processes have seen of each member.
//   - A layout assigns keys to members, and a ring (a keyspace.Ring) looks keys up in a layout.
//     While a resharding moves keys, a member may hold strays: copies of keys that another member
//     currently serves.
//   - A process's registration is its record on the coordinator; see package registry.
//
// An engine's main components come from these packages. In the top row, calls go from left to
// right:
//
//	write ── crosstxn ── read ── feed ── member
//	  └──────── commit, clock, lease ───────┘
//
// The files, by job:
//
//   - Startup and shutdown: open.go and close.go give the order. connect.go,
//     members.go, txnops.go and missing.go reach and check the clusters.
//   - Assembly: engine.go configures the components and supervises the feed, the
//     process's watches on all members. past.go serves revisions from before a
//     resharding, and damage.go adds each member's check for lost or altered data.
//   - Routing: process.go replaces the engine, and route.go repeats a request on the
//     new engine. If a request is waiting for a cluster, leader.go, unavailable.go
//     and identity.go end the wait or add its cause to the error.
//   - Components that outlive an engine: watch.go connects the clients' watches to
//     the current engine, auth.go connects the store of users, and host.go and
//     update.go connect resharding.
//
// The engine leaves dialing to package directory, changes of the topology to
// admin/freeze, compaction to compact, and metrics and health reports to observe.
//
// # Invariants
//
//   - Open returns either a working process, or an error with nothing left
//     running.
//   - An engine has one feed (one set of watches on the members) at a time. If a
//     member compacts revisions that the feed has not received, a new feed replaces
//     it, and requests wait meanwhile. Any other failure of the feed means that the
//     members violate the protocol, and stops the process.
//   - Each epoch (generation) of the revision counter belongs to one version of the topology. An
//     engine allocates revisions, and closes them, only in the epochs of its own version.
//   - A request is repeated on a new engine only if it has had no effect, or can
//     continue where it stopped.
//   - A process stops once, with one cause. A closed process finishes the work
//     that it began. A failed process sends nothing more to members, and
//     returns the cause to all current and later requests.
//   - Background tasks run under a Stopper, and [Process.Close] waits for them.
package engine
