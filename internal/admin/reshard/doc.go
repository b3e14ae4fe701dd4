// Package reshard changes the layout of a running meta cluster: its members, its
// sharding and its rules. See docs/architecture/resharding.md.
//
// A [Mover] reads the topology, does the work of its stage, and commits the next
// version, until the layout is the one that was asked for (mover.go):
//
//	no move ── begin ──> copying ── switch ──> purging ── finish ──> no move
//	                        └────── abort ───> aborting ─ finish ──> no move
//
// preflight.go and survey.go run before the first commit. copy.go brings the keys
// to their targets with the help of equalize.go, and catchup.go keeps them and the
// records of leases.go equal while follow.go reports changes. purge.go removes
// strays. writer.go guards every write to a member, and compact.go frees the space
// of joining ones. commit.go and next.go change the topology (package freeze), once rehearse.go has
// shown that the freeze is short enough.
//
// # Invariants
//
//   - Nothing is written before the new layout has passed its checks.
//   - The mover writes only keys that their member does not own, and only while
//     no freeze has begun since its epoch, or in its own freeze.
//   - Each write to a member commits at most once, and never after a later one of
//     any mover.
//   - At the switch, every target has exactly the sources' keys that it is about
//     to own, with their headers, versions, lease entries and lease records.
//   - A freeze reads and writes only what has changed since its rehearsal.
//   - All state is on the members, so any process can continue a move.
package reshard
