package main

import (
	"strings"
	"testing"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func rollbackSettings() Settings {
	s := settings()
	s.rollbacks, s.hold = 2, 25
	return s
}

// The coordinator returns from an earlier copy while a member is unavailable.
func TestProtocolHoldsWithRollbacks(t *testing.T) {
	tier.Set(t, tier.Long)
	var rolledBack, skips, vouches int
	for seed := int64(1); seed <= 5000; seed++ {
		w := run(seed, rollbackSettings())
		if w.violation != "" {
			t.Fatalf("seed %d: %s", seed, w.violation)
		}
		rolledBack, skips, vouches = rolledBack+w.rolledBack, skips+w.skips, vouches+w.vouches
	}
	if min(rolledBack, skips, vouches) < 30 {
		t.Fatalf("%d rollbacks, %d skips and %d vouches: the runs cover too little", rolledBack, skips, vouches)
	}
}

func TestRollbackRulesAreNeeded(t *testing.T) {
	tier.Set(t, tier.Long)
	for _, rule := range []*Rule{startChecksClock, doubtSkipsStamps, onlyCheckedVouch} {
		t.Run(rule.flag, func(t *testing.T) {
			s := rollbackSettings()
			s.disable(rule)
			for seed := int64(1); seed <= 5000; seed++ {
				if w := run(seed, s); w.violation != "" && !strings.HasPrefix(w.violation, "liveness") {
					t.Logf("seed %d: %s", seed, w.violation)
					return
				}
			}
			t.Error("no run has given a wrong result")
		})
	}
}
