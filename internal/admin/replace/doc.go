// Package replace replaces a member (an etcd cluster that holds some of the keys)
// whose data is lost or was rolled back. It gives the member's name and share of the
// keys to a target: another etcd, or the same etcd with whatever it holds now. For
// example, if the disks of member birch are lost, `metaetcd member replace` can load
// birch's keys from a backup into an empty etcd, which then becomes birch.
//
// A replacement needs all other members, called the survivors, and the coordinator, the
// etcd cluster that allocates revisions. The coordinator's revision counter, the clock,
// may be missing. The result is a cut: a new version of the topology (the record that
// lists the members), in which the replaced member's earlier revisions count as
// compacted. See docs/architecture/protocol.md.
//
// A replacement goes through these steps:
//
//  1. Prepare finds the topology, and checks the input (prepare.go, survey.go,
//     input.go).
//  2. Claim reserves each target by putting an import record on it, with a random
//     name for this run of the command (claim.go). The caller then loads keys into
//     the targets.
//  3. Commit gives the targets the records, metaetcd's own keys, that every member
//     needs (furnish.go, clean.go).
//  4. Commit stores an intent, which describes the replacement, on the coordinator.
//     It then commits the cut in a freeze: a pause of all writes on the survivors and
//     the targets (cut.go, package freeze).
//  5. Commit creates the clock of the new version, so that writes can resume.
//
// A wiped etcd keeps its address and cluster ID, so processes recognize the new member
// by the name of the run. The clock cannot be rebuilt without the lost member, which is
// why the intent is needed. If the command dies after it has stored the intent, any
// process can call Finish to complete steps 4 and 5.
//
// [Coordinator] replaces the coordinator instead of a member (succession.go). With
// Config.NewCoordinator, one cut replaces both members and the coordinator
// (coordinator.go).
//
// # Invariants
//
//   - Nothing is written until all input has been checked.
//   - From the time that a target is claimed until the same run's cut commits, the
//     target has no topology record. So no process can take it for a member, and
//     create a clock for an earlier version of the topology with it.
//   - The cut's version number is derived from the epoch (the generation number) of
//     its freeze, which belongs to only one process. So no other topology record has
//     that version, even on a member that is lost.
//   - Once any survivor is frozen, the old version of the topology never gets a clock
//     again, even if the lost member returns. Only then are the unfinished
//     transactions' writes for the lost member dropped.
//   - The first revision after the cut is above every revision that was returned to a
//     client.
//   - An intent is carried out only if no clock has been created since the intent was
//     stored.
//   - No lease ends early, and the keys of ended leases are deleted.
package replace
