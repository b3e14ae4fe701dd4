// Package reshard moves keys between members (the etcd clusters that hold the keys)
// while clients keep reading and writing. Such a move changes the layout: the set of
// members, and the hashing and rules that assign each key to a member. The public
// client calls this package, for commands such as `metaetcd reshard` and `metaetcd
// member add`. See docs/architecture/protocol.md.
//
// For example, adding the member cedar to ash and birch copies about a third of the
// keys from ash and birch, the sources, to cedar, the target. The switch then makes
// cedar the owner of those keys, and finally the sources delete them. A key on a
// member that does not own it, before or after the switch, is a stray, and clients
// never see it.
//
// The topology, a versioned record on the members, stores the layout and the stage of
// the move. A [Mover] reads the topology, does the work of that stage, and commits
// the next version, until the requested layout is in force (mover.go):
//
//	no move ── begin ──> copying ── switch ──> purging ── finish ──> no move
//	                        └────── abort ───> aborting ─ finish ──> no move
//
// The files divide the work:
//
//   - preflight.go and survey.go check the request and the clusters before the first
//     commit.
//   - copy.go copies the keys to their targets, with the help of equalize.go.
//   - follow.go watches for later changes, and catchup.go applies them to the copies.
//     leases.go copies the records of leases.
//   - purge.go deletes strays.
//   - writer.go adds compares to every write, so that a member rejects a write that
//     arrives late.
//   - compact.go frees space on the members that are joining.
//   - commit.go and next.go commit the next topology in a freeze, a short pause of
//     all writes (package freeze). rehearse.go first times the freeze's work without
//     pausing anything, to show that the pause will be short enough.
//
// # Copies
//
// The mover does not replay a key's events. It makes the copy equal to the key's
// current state, which is safe to repeat. Correctness depends only on the verification,
// not on the first copy.
//
//   - A copy never commits late. Otherwise a mover that was suspended during the switch
//     could overwrite keys that are now live.
//   - Copies wait for locks, so that a range delete that is applied late cannot remove
//     a newer copy.
//   - The records of leases are copied only at the switch, because a delayed copy could
//     revive a lease that has ended.
//   - A mover refuses another cluster ID in the place of a joining member, because
//     processes that have connected to the first etcd would keep using it.
//
// Unlike other bulk readers (package scan), a mover reads up to 1,024 keys at once that
// clients have just changed, if their values are small or it is about to switch. While
// a member has strays, the first count or partial list of a range reads all its keys
// without values. Before etcd 3.7, that takes a round trip for every 128 keys.
//
// # Other processes
//
// Every process registers on the coordinator, with the newest version of the topology
// whose members it has reached. The switch waits for all of them. This wait protects
// only availability, because a process that the mover has overlooked cannot write with
// the old layout either.
//
// The registrations also keep a move's pauses apart, so that a request does not wait
// through two of them. A process registers a version only after it has served under it
// for a while, and the mover waits for that before it begins or finishes a move. A dead
// process delays the mover by 10 s. If a live process fails to adopt the version, the
// mover logs a warning after 30 s, and continues.
//
// # Invariants
//
//   - Nothing is written before the new layout has passed its checks.
//   - On each member, the mover writes only keys that the member does not own. Its
//     write commits only during the mover's own freeze, or if no freeze has begun
//     since the epoch (the generation of the revision counter) in which the mover is
//     working.
//   - Each of a mover's writes to a member commits at most once, and never after a
//     later write of this or any other mover.
//   - At the switch, every target has an exact copy of the keys that it is about to
//     own, including their revisions, versions and leases.
//   - While writes are paused, the mover reads and writes only what has changed since
//     it rehearsed that pause.
//   - All state is on the members, so any process can continue a move.
package reshard
