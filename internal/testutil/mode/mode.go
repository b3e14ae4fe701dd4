// Package mode reads the environment variables that make a test suite exercise rare
// paths. The test harnesses put the mode into the configuration of each metaetcd
// client that they open. No other client is affected.
//
//   - METAETCDTEST_EAGER makes clients hold the clock, that is, allocate revisions in
//     memory, at every opportunity.
//   - METAETCDTEST_SLOW runs the suite with one slow etcd cluster, and makes clients
//     fence (shut out) late writes as early as possible.
package mode

import (
	"os"
	"sync/atomic"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/engine"
)

var holdBesideOthers, endOtherHolds atomic.Bool

// Slow reports whether the suite runs with a slow member.
func Slow() bool { return os.Getenv("METAETCDTEST_SLOW") != "" }

// Tuning returns the tuning for the suite's next process.
func Tuning() engine.Tuning {
	eager := os.Getenv("METAETCDTEST_EAGER") != ""
	return engine.Tuning{
		Clock: clock.Tuning{
			AcquireEagerly: eager,
			IgnoreOthers:   eager || holdBesideOthers.Load(),
			LeaveHolds:     func() bool { return holdBesideOthers.Load() && !endOtherHolds.Load() },
		},
		FenceEagerly: Slow(),
	}
}

// HoldBesideOthers makes the suite's processes hold the clock whenever they are
// the only writer, and leave each other's holds alone until they need a stamp. A
// test can then fail a holder at a chosen step while other processes run, which
// otherwise takes a race. Call it before any process is opened.
func HoldBesideOthers() { holdBesideOthers.Store(true) }

// EndOtherHolds makes all processes of the suite end each other's holds as the
// product does, from now until the test ends.
func EndOtherHolds(t interface{ Cleanup(func()) }) {
	endOtherHolds.Store(true)
	t.Cleanup(func() { endOtherHolds.Store(false) })
}
