package main

import (
	"strings"
	"testing"
)

func TestReshardingHolds(t *testing.T) {
	r := search(1, 1000, Settings{})
	if r.violation != "" {
		t.Fatal(r)
	}
	if c := r.counts; min(c.writes, c.rebuilds, c.switches, c.aborts, c.homeMoves) < 200 {
		t.Fatalf("the runs cover too little: %+v", c)
	}
}

func TestReplacementHolds(t *testing.T) {
	r := search(1, 600, Settings{losses: true})
	if r.violation != "" {
		t.Fatal(r)
	}
	if c := r.counts; min(c.writes, c.cuts) < 500 || min(c.switches, c.hiddenVersions, c.tornTxns) < 10 {
		t.Fatalf("the runs cover too little: %+v", c)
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
	"freezeFrom":   "layout",
	"lastCopy":     "data",
	"noDowngrade":  "layout",
	"oneFreezer":   "layout",
	"raiseJoining": "epoch",
	"sequence":     "data",
	"topBit":       "layout",
	"unlock":       "liveness",
	"unlockEpoch":  "data",
}

// violationsWithLosses is like violations, for runs that lose members.
var violationsWithLosses = map[string]string{
	"cutGap":     "revision",
	"cutVersion": "layout",
	"endAny":     "liveness",
	"ownFreeze":  "layout",
	"run":        "data",
	"swapEpoch":  "layout",
	"voidIntent": "void",
}

func TestRulesAreNeeded(t *testing.T) {
	testRules(t, violations, false)
	testRules(t, violationsWithLosses, true)
}

func testRules(t *testing.T, violations map[string]string, losses bool) {
	for name, want := range violations {
		t.Run(name, func(t *testing.T) {
			if testing.Short() && rules[name] == guardsEpoch {
				t.Skip("needs thousands of seeds")
			}
			const seeds = 10000
			for seed := range uint64(seeds) {
				s := Settings{disabled: []*Rule{rules[name]}, losses: losses}
				if v := run(seed+1, s).violation; strings.HasPrefix(v, want) {
					t.Logf("seed %d: %s", seed+1, v)
					return
				}
			}
			t.Errorf("no violation of %d seeds begins with %q", seeds, want)
		})
	}
}

// The exception is markClock: it makes a released process stop early, but the
// members would reject its requests anyway.
func TestEveryRuleIsTested(t *testing.T) {
	for name, r := range rules {
		if _, scripted := races[r]; violations[name]+violationsWithLosses[name] == "" && !scripted && r != marksClock {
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
