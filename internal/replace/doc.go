// Package replace gives a member's name and slots to another etcd, or starts its
// history anew on the same one. It needs the coordinator and all other members,
// the survivors, but no clock. See docs/architecture/recovery.md.
//
// A replacement goes through these steps:
//
//  1. Prepare finds the topology, and checks the input (prepare.go, survey.go).
//  2. Claim puts an import record on each new etcd, a target (claim.go). The
//     caller then loads keys.
//  3. Commit gives the targets their records (furnish.go).
//  4. It records an intent on the coordinator, freezes the survivors and the
//     targets, finishes the transactions, and commits a cut (cut.go).
//  5. It creates the clock of the new version (resume.go).
//
// From the intent on, Finish lets any process do steps 4 and 5.
package replace
