package main

import (
	"regexp"
	"slices"
	"strings"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// period says how often a part runs. A weekly run includes the nightly parts.
type period int

const (
	change period = iota
	night
	week
)

// part is what one invocation runs: the tests of a tier in some directories.
type part struct {
	name  string
	every period
	// minutes is about how long it takes on two cores.
	minutes int
	// tier is the value of the switch while the part runs.
	tier tier.Tier
	mode *mode // nil means plain
	in   in

	make string // a target that builds the programs which the tests start
	// alone says that the packages run one at a time and show their output,
	// because they measure, or fill the machine.
	alone bool
	// packagesAtOnce lowers the runner's flag -p, unless it is 0.
	packagesAtOnce int
}

// mode is a way to run tests.
type mode struct {
	env   []string
	flags []string // for go test
	// except matches the names of tests that cannot run this way.
	except *regexp.Regexp
	// mustLog is a text that some test logs if the mode has taken effect.
	// Only a run of the whole part demands it.
	mustLog string
}

// in lists directories, each with those below it, except that "." is only the root
// package. An empty list stands for all. A test that fills a part alone is listed as
// its directory and its name: "tests/bench/scale TestFloorsOnRealDisks".
type in []string

func (dirs in) has(t test) bool {
	return len(dirs) == 0 || slices.ContainsFunc(dirs, func(dir string) bool {
		return dir == t.String() || strings.HasPrefix(t.pkg.dir+"/", dir+"/")
	})
}

// isCalled reports whether a name stands for the part, or for a group that has it.
func (p part) isCalled(name string) bool {
	switch name {
	case "nightly":
		return p.every == night
	case "weekly":
		return p.every != change
	case "untimed":
		return p.every != change && p.tier != tier.Bench
	case string(tier.Quick), string(tier.CI):
		return p.name == name
	default:
		return p.name == name || string(p.tier) == name
	}
}

// has reports whether the part runs a test: it is the first that could in its mode.
// CI's parts do not count for the others, so a weekly run is complete in itself.
func (p part) has(t test) bool {
	first := slices.IndexFunc(parts, func(other part) bool {
		return other.mode == p.mode && (other.every == change) == (p.every == change) && other.couldRun(t)
	})
	return first >= 0 && parts[first].name == p.name
}

func (p part) couldRun(t test) bool {
	if !p.in.has(t) || t.isBenchmark() != (p.mode == goBenchmarks) {
		return false
	}
	if p.mode != nil && p.mode.except != nil && p.mode.except.MatchString(t.name) {
		return false
	}
	switch {
	case t.tier == p.tier:
		return true
	case p.tier == tier.Long: // It also runs the usual tests again, at their long sizes.
		return t.pkg.grows && (t.tier == tier.Quick || t.tier == tier.CI)
	default: // A mode that repeats CI's tests also repeats the quick ones.
		return p.tier == tier.CI && t.tier == tier.Quick && p.mode != nil
	}
}
