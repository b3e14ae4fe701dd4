package main

import (
	"strings"
	"testing"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

func TestReshardingHolds(t *testing.T) {
	r := search(1, tier.Size[uint64](1000, 10000), Settings{})
	if r.violation != "" {
		t.Fatal(r)
	}
	if c := r.counts; min(c.writes, c.rebuilds, c.switches, c.aborts, c.homeMoves) < 200 {
		t.Fatalf("the runs cover too little: %+v", c)
	}
}

func TestReplacementHolds(t *testing.T) {
	r := search(1, tier.Size[uint64](600, 6000), Settings{losses: true})
	if r.violation != "" {
		t.Fatal(r)
	}
	if c := r.counts; min(c.writes, c.cuts) < 500 || min(c.switches, c.hiddenVersions, c.tornTxns) < 10 {
		t.Fatalf("the runs cover too little: %+v", c)
	}
}

func TestSuccessionHolds(t *testing.T) {
	for _, losses := range []bool{false, true} {
		r := search(1, tier.Size[uint64](300, 3000), Settings{losses: losses, successions: true})
		if r.violation != "" {
			t.Fatal(r)
		}
		if c := r.counts; min(c.writes, c.newCoordinators) < 50 || losses && min(c.cuts, c.rollbacks) < 20 {
			t.Fatalf("the runs cover too little: %+v", c)
		}
	}
}

// violations has, for each rule that random schedules show to be needed, the kind
// of invariant that breaks without it.
var violations = map[string]string{
	"checkAfter":   "layout",
	"checkBefore":  "epoch",
	"commitEpoch":  "layout",
	"copyEpoch":    "data",
	"copyLock":     "data",
	"drain":        "data",
	"dropClaim":    "liveness",
	"epochLayout":  "layout",
	"evenEpochs":   "revision",
	"firstFence":   "revision",
	"lastCopy":     "data",
	"noDowngrade":  "layout",
	"raiseJoining": "epoch",
	"sequence":     "data",
	"unlockEpoch":  "data",
}

// violationsWithLosses is like violations, for runs that lose members.
var violationsWithLosses = map[string]string{
	"cutGap":     "revision",
	"cutVersion": "layout",
	"endAny":     "liveness",
	"run":        "data",
	"swapEpoch":  "layout",
}

// violationsWithSuccessions is like violations, for runs that also replace the
// coordinator, and roll members back.
var violationsWithSuccessions = map[string]string{
	"checkEpoch":    "liveness",
	"judge":         "revision",
	"surveyVersion": "layout",
}

func TestRulesAreNeeded(t *testing.T) {
	tier.Set(t, tier.Long)
	testRules(t, violations, Settings{})
	testRules(t, violationsWithLosses, Settings{losses: true})
	testRules(t, violationsWithSuccessions, Settings{losses: true, successions: true})
}

func testRules(t *testing.T, violations map[string]string, s Settings) {
	for name, want := range violations {
		t.Run(name, func(t *testing.T) {
			const seeds = 10000
			for seed := range uint64(seeds) {
				s.disabled = []*Rule{rules[name]}
				if v := run(seed+1, s).violation; strings.HasPrefix(v, want) {
					t.Logf("seed %d: %s", seed+1, v)
					return
				}
			}
			t.Errorf("no violation of %d seeds begins with %q", seeds, want)
		})
	}
}

func TestEveryRuleIsTested(t *testing.T) {
	for name, r := range rules {
		if _, scripted := races[r]; violations[name]+violationsWithLosses[name]+violationsWithSuccessions[name] == "" && !scripted {
			t.Errorf("no test disables the rule %s", name)
		}
	}
}

func TestSeedsReplay(t *testing.T) {
	var first, second strings.Builder
	search(1, 3, Settings{trace: &first})
	search(1, 3, Settings{trace: &second})
	if first.Len() == 0 || first.String() != second.String() {
		t.Errorf("want equal traces, got ones of %d and %d bytes", first.Len(), second.Len())
	}
}
