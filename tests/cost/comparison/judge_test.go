package comparison

import (
	"regexp"
	"slices"
	"strings"

	"github.com/metaetcd/metaetcd/tests/internal/simnet"
)

const (
	// tolerance is how many times worse than on the last release a figure may be.
	tolerance = 1.5
	// attempts is how often a figure must be worse before its draw fails. The order in
	// which goroutines run differs from run to run, and decides who wins a contended key.
	attempts = 5
	// nearEtcd and farFromEtcd are multiples of etcd's time. The test reports the share of
	// the draws within each, and lists the draws above farFromEtcd.
	nearEtcd    = 3
	farFromEtcd = 8
)

// tradeOff accepts that some draws are worse than on the last release.
type tradeOff struct {
	choices string   // a regular expression for the draws' descriptions
	figures []string // that may be worse
	factor  float64  // replaces tolerance
	gain    string   // what this cost buys
}

// tradeOffs is emptied when release.Last changes.
var tradeOffs = []tradeOff{{
	// The slow member is the first, which the last release always made the primary. Any other
	// member of a two-phase commit commits twice.
	choices: "also=puts .*condition=slow-member",
	figures: []string{"time", "longest"},
	factor:  2,
	gain:    "the member with the largest part is the primary, so decisions are spread over the members",
}}

// gauge is a figure that the commits are compared by.
type gauge struct {
	name string
	of   func(figures) float64
	// noise is a difference that counts for nothing. For example, periodic work adds a few entries to a draw that has none.
	noise float64
}

var gauges = []gauge{
	{"time", func(f figures) float64 { return float64(f.Time) }, float64(simnet.RoundTrip / 2)},
	{"longest", func(f figures) float64 { return float64(f.Longest) }, float64(simnet.RoundTrip / 2)},
	{"bystander's get", func(f figures) float64 { return float64(f.BystanderGet) }, float64(simnet.RoundTrip)},
	{"bystander's put", func(f figures) float64 { return float64(f.BystanderPut) }, float64(simnet.RoundTrip)},
	{"entries", func(f figures) float64 { return float64(f.Entries) }, 4},
	{"bytes", func(f figures) float64 { return float64(f.Bytes) }, 4_000},
	{"failed", func(f figures) float64 { return float64(f.Failed) }, 0},
}

// worseFigures names the figures of a draw that exceed the tolerance, and that no trade-off accepts.
func worseFigures(description string, got, base figures, accepted []tradeOff) (names []string) {
	for _, g := range gauges {
		factor := tolerance
		for _, t := range accepted {
			if slices.Contains(t.figures, g.name) && regexp.MustCompile(t.choices).MatchString(description) {
				factor = max(factor, t.factor)
			}
		}
		if g.of(got) > max(factor*g.of(base), g.of(base)+g.noise) {
			names = append(names, g.name)
		}
	}
	return names
}

// regressions names the figures that are worse in each of several attempts. It calls
// repeat for both sides of another attempt, for as long as a figure is in doubt.
func regressions(description string, got, base figures, accepted []tradeOff, repeat func() (got, base figures)) string {
	suspects := worseFigures(description, got, base, accepted)
	for attempt := 1; attempt < attempts && len(suspects) > 0; attempt++ {
		got, base = repeat()
		again := worseFigures(description, got, base, accepted)
		suspects = slices.DeleteFunc(suspects, func(name string) bool { return !slices.Contains(again, name) })
	}
	return strings.Join(suspects, ", ")
}
