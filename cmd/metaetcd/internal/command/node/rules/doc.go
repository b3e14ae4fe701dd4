// Package rules decides what a node does next. [Decide] turns the [Situation] of one
// server into a [Decision], and [DecideSpace] does the same for defragmentation and the
// alarm NOSPACE. Begin with situation.go, and then read decide.go.
//
// The rules have no I/O and no memory, so a node that crashes needs no recovery: it
// looks again. For the same reason, model_test.go can run them under random faults, to
// check the invariants that package node lists.
package rules
