package main

import (
	"slices"
	"strings"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// part is what one invocation runs.
type part struct {
	name    string
	nightly bool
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
var quickRace = part{name: "race", nightly: true, tier: tier.Quick, flags: race, holds: isInRace}

// parts lists everything that runs. docs/testing.md describes each part.
var parts = []part{
	{name: "quick", tier: tier.Quick, env: []string{"METAETCDTEST_SMALL_WAL=1"}},
	{name: "ci", tier: tier.CI},

	// The usual tests again, at their long sizes.
	{name: "long-library", nightly: true, tier: tier.Long, holds: func(t test) bool { return isLong(t) && !t.below("cmd", "tests", mover) }},
	{name: "long-mover", nightly: true, tier: tier.Long, holds: func(t test) bool {
		return isLong(t) && t.below(mover) && !stallsTheMover(t)
	}},
	{name: "long-stalls", nightly: true, tier: tier.Long, holds: stallsTheMover},
	{name: "long-command", nightly: true, tier: tier.Long, holds: func(t test) bool { return isLong(t) && t.below("cmd") }},
	{name: "long-faults", nightly: true, tier: tier.Long, holds: func(t test) bool { return isLong(t) && t.below(faultSuites...) }},
	{name: "long-histories", nightly: true, tier: tier.Long, holds: func(t test) bool { return isLong(t) && t.below(historySuites...) }},
	{name: "long-conformance", nightly: true, tier: tier.Long, holds: func(t test) bool { return isLong(t) && t.below(conformance) }},
	{name: "long-ownership", nightly: true, tier: tier.Long, holds: changesOwners},
	{name: "long-suites", nightly: true, tier: tier.Long, holds: func(t test) bool {
		inAnotherPart := t.below(slices.Concat(faultSuites, historySuites)...) || t.below(conformance) || changesOwners(t)
		return isLong(t) && t.below("tests") && !inAnotherPart
	}},

	// The usual tests again, in other modes.
	quickRace,
	{name: "race-library", nightly: true, tier: tier.CI, flags: race, sample: 4, holds: func(t test) bool {
		return isRaceable(t) && t.pkg.library && !isInRace(t)
	}},
	{name: "race-servers", nightly: true, tier: tier.CI, flags: race, fillsACore: true, sample: 2, holds: func(t test) bool {
		return isRaceable(t) && !isInRace(t) && t.below("cmd/metaetcd/internal", "metaetcdtest", "tests/ownership")
	}},
	{name: "race-faults", nightly: true, tier: tier.CI, flags: race, sample: 2, holds: func(t test) bool {
		return isRaceable(t) && t.below("tests/faults")
	}},
	// Outside the workspace, the library gets the versions in its own go.mod.
	{name: "lowest", nightly: true, tier: tier.Quick, env: []string{"GOWORK=off"}, holds: func(t test) bool {
		return t.tier == tier.Quick && !t.isBenchmark() && t.pkg.library
	}},
	{
		name: "secure", nightly: true, tier: tier.CI, env: []string{"METAETCDTEST_SECURE=1"}, sample: 4,
		holds: usualIn("tests/reshard", "tests/conformance", "tests/limits"),
	},
	{
		name: "canary", nightly: true, tier: tier.CI, env: []string{"METAETCDTEST_CANARY=1"}, sample: 4,
		holds: usualIn(clockSuites...),
	},
	{
		name: "held", nightly: true, tier: tier.CI, env: []string{"METAETCDTEST_CANARY=1", "METAETCDTEST_EAGER=1"}, sample: 4,
		mustLog: "holds of the clock: ",
		holds:   func(t test) bool { return usualIn(clockSuites...)(t) && !slices.Contains(needASharedClock, t.name) },
	},
	{
		name: "slow", nightly: true, tier: tier.CI, env: []string{"METAETCDTEST_SLOW=1"}, sample: 4,
		holds: usualIn("tests/faults", "tests/integration", "tests/linearizability"),
	},

	// Tests of their own.
	{name: "pairs", nightly: true, tier: tier.Pairs},
	{name: "nodes", nightly: true, tier: tier.Nodes, alone: true},
	{name: "nodechanges", nightly: true, tier: tier.NodeChanges, alone: true},
	{name: "powercuts", nightly: true, tier: tier.PowerCuts, alone: true},
	{name: "soak", nightly: true, tier: tier.Soak, alone: true},
	{name: "hosts", nightly: true, tier: tier.Hosts, make: "debian-base", alone: true},
	{name: "runbooks", nightly: true, tier: tier.Runbooks, make: "debian-base", alone: true},
	{name: "space", nightly: true, tier: tier.Space, make: "debian-base", alone: true},
	{name: "releases", nightly: true, tier: tier.Releases},
	{name: "install", nightly: true, tier: tier.Install},
	{name: "container", nightly: true, tier: tier.Container},
	{name: "robustness", nightly: true, tier: tier.Robustness},
	{name: "etcdsuite", nightly: true, tier: tier.EtcdSuite, alone: true},
	{name: "versions", nightly: true, tier: tier.Versions, alone: true, holds: func(t test) bool {
		return t.tier == tier.Versions && !mixesVersions(t)
	}},
	{name: "versions-mixed", nightly: true, tier: tier.Versions, alone: true, holds: mixesVersions},
	{name: "s3", nightly: true, tier: tier.S3},
	{name: "prometheus", nightly: true, tier: tier.Prometheus, make: "debian-tools", alone: true},
	{name: "image", nightly: true, tier: tier.Image, make: "debian-tools", alone: true},
	{name: "clients", nightly: true, tier: tier.Clients, make: "client-tools", alone: true},
	{name: "kube-storage", nightly: true, tier: tier.KubeStorage, alone: true},
	{name: "kube-versions", nightly: true, tier: tier.KubeVersions, alone: true},
	kubeIntegration("kube-integration", "TestServerTestsEndAsOnEtcd"),
	kubeIntegration("kube-controllers", "TestControllerTestsEndAsOnEtcd"),
	kubeIntegration("kube-resources", "TestResourceTestsEndAsOnEtcd"),
	{name: "kube", nightly: true, tier: tier.Kube, make: "kube-binaries", alone: true},
	{name: "kubeadm", nightly: true, tier: tier.Kubeadm, make: "kube-binaries", alone: true},
	{name: "chart", nightly: true, tier: tier.Chart, make: "kube-binaries", alone: true},

	// Benchmarks. Those of package testing have no floors, and must only work.
	{name: "bench-go", nightly: true, tier: tier.CI, flags: []string{"-bench=.", "-benchtime=10x"}, holds: test.isBenchmark},
	{name: "bench-one", nightly: true, tier: tier.BenchOne, env: defaultGC, alone: true, holds: func(t test) bool {
		return t.tier == tier.BenchOne && !t.below(slices.Concat(moveBenchmarks, backupBenchmarks, capacityBenchmarks)...)
	}},
	{name: "bench-moves", nightly: true, tier: tier.BenchOne, env: defaultGC, alone: true, holds: in(tier.BenchOne, moveBenchmarks...)},
	{name: "bench-backup", nightly: true, tier: tier.BenchOne, env: defaultGC, alone: true, holds: in(tier.BenchOne, backupBenchmarks...)},
	{
		name: "bench-capacity", nightly: true, tier: tier.BenchOne, env: defaultGC, alone: true,
		holds: in(tier.BenchOne, capacityBenchmarks...),
	},
	{name: "bench-scale", nightly: true, tier: tier.BenchScale, env: defaultGC, alone: true, holds: func(t test) bool {
		return t.tier == tier.BenchScale && !t.below(overload)
	}},
	{name: "bench-overload", nightly: true, tier: tier.BenchScale, env: defaultGC, alone: true, holds: in(tier.BenchScale, overload)},
	{name: "bench-kube", nightly: true, tier: tier.BenchKube, env: defaultGC, make: "kube-binaries", alone: true},
}

// kubeIntegration returns the part of one test, which runs some of Kubernetes'
// integration tests. All of them take an hour.
func kubeIntegration(name, testName string) part {
	return part{name: name, nightly: true, tier: tier.KubeIntegration, make: "bin/metaetcd", alone: true, holds: func(t test) bool {
		return t.tier == tier.KubeIntegration && t.name == testName
	}}
}

// The benchmarks' floors assume Go's default for the garbage collector.
var defaultGC = []string{"GOGC=100"}

// mover has two parts of its own, because it meets each fault at every step of a move.
const mover = "internal/admin/reshard"

// overload needs root, like the benchmarks of scale.
const overload = "tests/bench/overload"

// conformance fills a part with 200,000 requests.
const conformance = "tests/conformance"

var (
	moveBenchmarks     = []string{"tests/bench/reshard", "tests/bench/resume"}
	backupBenchmarks   = []string{"tests/bench/backup", "tests/bench/fleet"}
	capacityBenchmarks = []string{"tests/bench/capacity"}

	faultSuites   = []string{"tests/faults", "tests/reshard"}
	historySuites = []string{"tests/linearizability", "tests/integration"}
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

// in chooses the tests of one tier in some directories.
func in(named tier.Tier, dirs ...string) func(test) bool {
	return func(t test) bool { return t.tier == named && t.below(dirs...) }
}

func isLong(t test) bool { return t.tier == tier.Long || isUsual(t) && t.pkg.grows }

// changesOwners chooses a test that fills a part with ten minutes of real time, and twenty of simulated time.
func changesOwners(t test) bool {
	return t.below("tests/ownership") && t.name == "TestOwnershipChanges"
}

func stallsTheMover(t test) bool { return t.below(mover) && t.name == "TestStallAtEveryStepOfAMove" }

func mixesVersions(t test) bool {
	return t.tier == tier.Versions && t.name == "TestSuitesOnAMixtureOfVersions"
}

func isRaceable(t test) bool { return isUsual(t) && !strings.HasPrefix(t.name, "Example") }

// isInRace chooses the quick tests of the library and of the server.
func isInRace(t test) bool {
	return isRaceable(t) && t.tier == tier.Quick && (t.pkg.library || t.below("cmd/metaetcd/internal/server"))
}
