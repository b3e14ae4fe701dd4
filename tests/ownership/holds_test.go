package ownership

import "github.com/metaetcd/metaetcd/internal/clock"

// These tests fail a holder of the clock while other processes run.
func init() { clock.HoldBesideOthers() }
