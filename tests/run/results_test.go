package main

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// Each case has one planned test, TestA.
func TestVerdicts(t *testing.T) {
	says := func(test, text string) event { return event{Action: "output", Test: test, Output: text + "\n"} }
	ends := func(test, action string) event { return event{Action: action, Test: test} }
	for name, c := range map[string]struct {
		events  []event
		awaited string
		passes  bool
		shows   string
	}{
		"it passes": {
			events: []event{ends("TestA", "pass"), ends("", "pass")},
			passes: true, shows: "1 passed, 0 failed",
		},
		"a subtest fails": {
			events: []event{says("TestA/b", "the reason"), ends("TestA/b", "fail"), ends("TestA", "fail"), ends("", "fail")},
			shows:  "the reason",
		},
		"it is skipped": {
			events: []event{says("TestA", "needs helm"), ends("TestA", "skip"), ends("", "pass")},
			shows:  "needs helm",
		},
		"a subtest is skipped": {
			events: []event{ends("TestA/b", "skip"), ends("TestA", "pass"), ends("", "pass")},
			shows:  "p TestA was skipped",
		},
		"a subtest is not applicable": {
			events: []event{says("TestA/b", tier.NotApplicableMark+"not Linux"), ends("TestA/b", "skip"), ends("TestA", "pass"), ends("", "pass")},
			passes: true, shows: "p TestA/b: not Linux",
		},
		"it excuses its subtests": {
			events: []event{says("TestA", tier.NotApplicableMark+"theirs"), ends("TestA/b/c", "skip"), ends("TestA", "pass"), ends("", "pass")},
			passes: true, shows: "p TestA: theirs",
		},
		"TestMain runs nothing": {
			events: []event{ends("", "pass")},
			shows:  "did not run 1 tests to their end, such as TestA",
		},
		"its mode has no effect": {
			events:  []event{says("TestA", "other"), ends("TestA", "pass"), ends("", "pass")},
			awaited: "held", shows: `no test logged "held"`,
		},
		"it crashes": {
			events: []event{says("TestA", "panic: timed out"), ends("", "fail")},
			shows:  "panic: timed out",
		},
		"a goroutine leaks": {
			events: []event{ends("TestA", "pass"), says("", "goleak: found"), ends("", "fail")},
			shows:  "goleak: found",
		},
		"a test of another tier is skipped": {
			events: []event{ends("TestB", "skip"), ends("TestA", "pass"), ends("", "pass")},
			passes: true, shows: "1 passed, 0 failed",
		},
	} {
		t.Run(name, func(t *testing.T) {
			var out strings.Builder
			r := newResults(&out, false, []test{{pkg: &goPackage{path: "p"}, name: "TestA"}})
			r.awaited = c.awaited
			for _, e := range c.events {
				e.Package = "p"
				r.take(e)
			}
			require.Equal(t, c.passes, r.summarize(0), out.String())
			require.Contains(t, out.String(), c.shows)
		})
	}
}
