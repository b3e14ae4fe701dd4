// Package replace gives a member's name and slots to another etcd, or starts its
// history anew on the same one. It needs the coordinator and all other members,
// the survivors, but no clock. See docs/architecture/recovery.md.
//
// A replacement goes through these steps:
//
//  1. Prepare finds the topology, and checks the input (prepare.go, survey.go,
//     input.go).
//  2. Claim puts an import record on each new etcd, a target (claim.go). The
//     caller then loads keys.
//  3. Commit gives the targets their records (furnish.go, clean.go).
//  4. It records an intent on the coordinator, and commits a cut in a freeze of
//     the survivors and the targets (cut.go, package freeze).
//  5. It creates the clock of the new version.
//
// From the intent on, Finish lets any process do steps 4 and 5.
//
// [Coordinator] replaces the coordinator instead (succession.go), and
// Config.NewCoordinator does both in one cut (coordinator.go).
//
// # Invariants
//
//   - Nothing is written until all input has been checked.
//   - A target has no topology record from its claim until a cut names the claim's
//     run. So no clock of an earlier version is created with it.
//   - A freeze has one freezer, and its epoch gives the cut its version. So no
//     other record has that version, even on a member that is lost.
//   - Once a survivor is frozen, its version gets no clock, even if the lost member
//     returns. Only then are parts of transactions dropped.
//   - The cut begins above every revision that was returned.
//   - An intent is carried out only if no clock has been created since.
//   - No lease ends early, and the keys of ended leases are deleted.
package replace
