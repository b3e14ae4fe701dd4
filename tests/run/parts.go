package main

import (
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

// part is what one invocation runs.
type part struct {
	name  string
	every period
	// minutes is how long it takes on two cores with a warm cache, rounded up. Those of
	// install, kube-versions, kube-controllers and kube-resources are with a cold cache.
	minutes int
	// tier is the value of the switch while the part runs.
	tier tier.Tier
	// holds chooses the tests. If it is nil, they are those that name the tier.
	holds func(test) bool

	env   []string
	flags []string // for go test
	make  string   // a target that builds the programs which the tests start
	// alone says that the packages run one at a time and show their output,
	// because they measure, or fill the machine.
	alone bool
	// fillsACore says that no more packages run at once than there are cores.
	// Real servers under the race detector miss their own timeouts with less.
	fillsACore bool
	// mustLog is a text that some test logs if the part's mode has taken effect.
	// Only a run of the whole part demands it.
	mustLog string
	// sample is the number of tests that CI runs when it draws this part. It is 0
	// if they take minutes each, or need more than CI installs.
	sample int
}

// isCalled reports whether a name stands for the part, or for a group that has it.
func (p part) isCalled(name string) bool {
	switch name {
	case "nightly":
		return p.every == night
	case "weekly":
		return p.every != change
	case "untimed":
		return p.every != change && !p.isTimed()
	case string(tier.Long), string(tier.Bench):
		return string(p.tier) == name
	default:
		return p.name == name
	}
}

// isTimed reports whether the part compares speeds with thresholds, and so needs a quiet machine.
func (p part) isTimed() bool { return p.tier == tier.Bench }

func (p part) has(t test) bool {
	if p.holds != nil {
		return p.holds(t)
	}
	return t.tier == p.tier && !t.isBenchmark()
}

// With several processors, timers in testing/synctest can crash the race detector
// (golang/go#78156). It finds races with one too.
var race = []string{"-race", "-cpu=1"}

// quickRace is the part of which CI runs a share for every commit.
var quickRace = part{name: "race", every: night, minutes: 9, tier: tier.Quick, flags: race, holds: isInRace}

// parts lists everything that runs. docs/maturity.md describes each part.
var parts = []part{
	{name: "quick", every: change, minutes: 4, tier: tier.Quick, env: []string{"METAETCDTEST_SMALL_WAL=1"}},
	{name: "ci", every: change, minutes: 13, tier: tier.CI},

	// The usual tests again, at their long sizes.
	{name: "long-library", every: night, minutes: 2, tier: tier.Long, holds: func(t test) bool {
		return isLong(t) && !t.below("cmd", "tests", mover)
	}},
	{name: "long-mover", every: week, minutes: 17, tier: tier.Long, holds: func(t test) bool {
		return isLong(t) && t.below(mover) && !stallsTheMover(t)
	}},
	{name: "long-stalls", every: week, minutes: 16, tier: tier.Long, holds: stallsTheMover},
	{name: "long-command", every: week, minutes: 27, tier: tier.Long, holds: func(t test) bool { return isLong(t) && t.below("cmd") }},
	{name: "long-faults", every: night, minutes: 21, tier: tier.Long, holds: func(t test) bool {
		return isLong(t) && t.below(faultSuites...)
	}},
	{name: "long-histories", every: night, minutes: 10, tier: tier.Long, holds: func(t test) bool {
		return isLong(t) && t.below(historySuites...)
	}},
	{name: "long-conformance", every: week, minutes: 13, tier: tier.Long, holds: func(t test) bool {
		return isLong(t) && t.below(conformance)
	}},
	{name: "long-ownership", every: week, minutes: 18, tier: tier.Long, holds: changesOwners},
	{name: "long-progress", every: night, minutes: 14, tier: tier.Long, holds: checksProgress},
	{name: "long-suites", every: week, minutes: 17, tier: tier.Long, holds: func(t test) bool {
		inAnotherPart := t.below(slices.Concat(faultSuites, historySuites)...) || t.below(conformance) ||
			changesOwners(t) || checksProgress(t)
		return isLong(t) && t.below("tests") && !inAnotherPart
	}},

	// The usual tests again, in other modes.
	quickRace,
	{name: "race-library", every: week, minutes: 11, tier: tier.CI, flags: race, sample: 4, holds: func(t test) bool {
		return isRaceable(t) && t.pkg.library && !isInRace(t)
	}},
	{name: "race-servers", every: week, minutes: 9, tier: tier.CI, flags: race, fillsACore: true, sample: 2, holds: func(t test) bool {
		return isRaceable(t) && !isInRace(t) && t.below("cmd/metaetcd/internal", "metaetcdtest", "tests/ownership")
	}},
	{name: "race-faults", every: week, minutes: 12, tier: tier.CI, flags: race, sample: 2, holds: func(t test) bool {
		return isRaceable(t) && t.below("tests/faults")
	}},
	// Outside the workspace, the library gets the versions in its own go.mod.
	{name: "lowest", every: night, minutes: 4, tier: tier.Quick, env: []string{"GOWORK=off"}, holds: func(t test) bool {
		return t.tier == tier.Quick && !t.isBenchmark() && t.pkg.library
	}},
	{
		name: "secure", every: night, minutes: 3, tier: tier.CI, env: []string{"METAETCDTEST_SECURE=1"}, sample: 4,
		holds: usualIn("tests/reshard", "tests/conformance", "tests/limits"),
	},
	{
		name: "canary", every: week, minutes: 6, tier: tier.CI, env: []string{"METAETCDTEST_CANARY=1"}, sample: 4,
		holds: usualIn(clockSuites...),
	},
	{
		name: "held", every: night, minutes: 5, tier: tier.CI, env: []string{"METAETCDTEST_CANARY=1", "METAETCDTEST_EAGER=1"}, sample: 4,
		mustLog: "holds of the clock: ",
		holds:   func(t test) bool { return usualIn(clockSuites...)(t) && !slices.Contains(needASharedClock, t.name) },
	},
	{
		name: "slow", every: night, minutes: 8, tier: tier.CI, env: []string{"METAETCDTEST_SLOW=1"}, sample: 4,
		holds: usualIn("tests/faults", "tests/integration", "tests/linearizability"),
	},

	// Tests of their own.
	{name: "pairs", every: week, minutes: 3, tier: tier.Pairs},
	{name: "nodes", every: night, minutes: 14, tier: tier.Nodes, alone: true},
	{name: "nodechanges", every: week, minutes: 5, tier: tier.NodeChanges, alone: true},
	{name: "powercuts", every: week, minutes: 3, tier: tier.PowerCuts, alone: true},
	{name: "soak", every: week, minutes: 18, tier: tier.Soak, alone: true},
	{name: "hosts", every: week, minutes: 12, tier: tier.Hosts, make: "debian-base", alone: true},
	{name: "runbooks", every: week, minutes: 13, tier: tier.Runbooks, make: "debian-base", alone: true},
	{name: "space", every: week, minutes: 9, tier: tier.Space, make: "debian-base", alone: true},
	{name: "releases", every: night, minutes: 9, tier: tier.Releases},
	{name: "install", every: night, minutes: 20, tier: tier.Install},
	{name: "container", every: week, minutes: 9, tier: tier.Container},
	{name: "robustness", every: night, minutes: 11, tier: tier.Robustness},
	{name: "etcdsuite", every: night, minutes: 8, tier: tier.EtcdSuite, alone: true},
	{name: "versions", every: week, minutes: 19, tier: tier.Versions, alone: true},
	{name: "versions-mixed", every: week, minutes: 7, tier: tier.VersionsMixed, alone: true},
	{name: "s3", every: week, minutes: 1, tier: tier.S3},
	{name: "prometheus", every: week, minutes: 5, tier: tier.Prometheus, make: "debian-tools", alone: true},
	{name: "image", every: week, minutes: 1, tier: tier.Image, make: "debian-tools", alone: true},
	{name: "clients", every: week, minutes: 3, tier: tier.Clients, make: "client-tools", alone: true},
	{name: "programs", every: week, minutes: 4, tier: tier.Programs, alone: true},
	{name: "kube-storage", every: night, minutes: 11, tier: tier.KubeStorage, alone: true},
	{name: "kube-versions", every: week, minutes: 31, tier: tier.KubeVersions, alone: true},
	{name: "kube-integration", every: week, minutes: 20, tier: tier.KubeIntegration, make: "bin/metaetcd", alone: true},
	{name: "kube-controllers", every: week, minutes: 44, tier: tier.KubeControllers, make: "bin/metaetcd", alone: true},
	{name: "kube-resources", every: week, minutes: 29, tier: tier.KubeResources, make: "bin/metaetcd", alone: true},
	{name: "kube", every: week, minutes: 17, tier: tier.Kube, make: "kube-binaries", alone: true},
	{name: "kube-conformance", every: week, minutes: 24, tier: tier.KubeConformance, make: "kube-conformance-binaries", alone: true},
	{name: "kubeadm", every: week, minutes: 10, tier: tier.Kubeadm, make: "kube-binaries", alone: true},
	{name: "chart", every: week, minutes: 12, tier: tier.Chart, make: "kube-binaries", alone: true},

	// Benchmarks. Those of package testing have no floors, and must only work.
	{name: "bench-go", every: week, minutes: 4, tier: tier.CI, flags: []string{"-bench=.", "-benchtime=10x"}, holds: test.isBenchmark},
	timed("bench-one", 26, func(t test) bool {
		return t.pkg.dir == "tests/bench" || t.below("tests/bench/serve", "tests/bench/processes", "tests/bench/away")
	}),
	timed("bench-moves", 22, in("tests/bench/reshard", "tests/bench/resume")),
	timed("bench-backup", 15, in("tests/bench/backup", "tests/bench/fleet")),
	timed("bench-capacity", 17, in("tests/bench/capacity")),
	timed("bench-scale", 26, func(t test) bool {
		return t.below(throttledSuites...) && !imitatesRealDisks(t)
	}),
	timed("bench-disks", 38, imitatesRealDisks),
	timed("bench-overload", 10, in("tests/bench/overload")),
	timed("bench-kube", 17, in("tests/kubernetes")).after("kube-binaries"),
}

// timed returns the part that holds the chosen tests of the tier of benchmarks.
// Their floors assume Go's default for the garbage collector.
func timed(name string, minutes int, chosen func(test) bool) part {
	return part{
		name: name, every: week, minutes: minutes, tier: tier.Bench, env: []string{"GOGC=100"}, alone: true,
		holds: func(t test) bool { return t.tier == tier.Bench && chosen(t) },
	}
}

// after returns the part with a target that builds its programs.
func (p part) after(target string) part {
	p.make = target
	return p
}

func in(dirs ...string) func(test) bool { return func(t test) bool { return t.below(dirs...) } }

func imitatesRealDisks(t test) bool {
	return t.below("tests/bench/scale") && t.name == "TestFloorsOnRealDisks"
}

// mover has two parts of its own, because it meets each fault at every step of a move.
const mover = "internal/admin/reshard"

// conformance fills a part with 200,000 requests.
const conformance = "tests/conformance"

var (
	faultSuites   = []string{"tests/faults", "tests/reshard"}
	historySuites = []string{"tests/linearizability", "tests/integration"}
	// throttledSuites limit the disks or the CPUs of their etcds.
	throttledSuites = []string{
		"tests/bench/scale", "tests/bench/tuning", "tests/bench/advice", "tests/bench/neighbour", "tests/internal/throttle",
	}
	// clockSuites are the suites whose processes may hold the clock.
	clockSuites = []string{
		"tests/faults", "tests/client", "tests/conformance", "tests/ownership", "tests/integration", "tests/linearizability", "tests/recipes",
	}
	// These tests expect reads to reach the coordinator, or advance the clock by hand.
	needASharedClock = []string{"TestMetrics", "TestMetricsOfFailures", "TestTracing"}
)

// isUsual reports whether the test runs for every change.
func isUsual(t test) bool { return (t.tier == tier.Quick || t.tier == tier.CI) && !t.isBenchmark() }

func usualIn(dirs ...string) func(test) bool {
	return func(t test) bool { return isUsual(t) && t.below(dirs...) }
}

func isLong(t test) bool { return t.tier == tier.Long || isUsual(t) && t.pkg.grows }

// changesOwners chooses a test that fills a part with ten minutes of real time, and twenty of simulated time.
func changesOwners(t test) bool {
	return t.below("tests/ownership") && t.name == "TestOwnershipChanges"
}

// checksProgress chooses the tests that generate loads in simulated time.
func checksProgress(t test) bool {
	generated := []string{"TestProgress", "TestProgressWithTheLastRelease", "TestComparison", "TestLongOutage"}
	return t.below("tests/roundtrips") && slices.Contains(generated, t.name)
}

func stallsTheMover(t test) bool { return t.below(mover) && t.name == "TestStallAtEveryStepOfAMove" }

func isRaceable(t test) bool { return isUsual(t) && !strings.HasPrefix(t.name, "Example") }

// isInRace chooses the quick tests of the library and of the server.
func isInRace(t test) bool {
	return isRaceable(t) && t.tier == tier.Quick && (t.pkg.library || t.below("cmd/metaetcd/internal/server"))
}
