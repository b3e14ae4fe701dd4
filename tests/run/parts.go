package main

import (
	"regexp"
	"runtime"
	"slices"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// The tests of the tier quick keep their write-ahead logs small.
var smallLogs = &mode{env: []string{"METAETCDTEST_SMALL_WAL=1"}}

// The thresholds of the timed benchmarks assume Go's default for the garbage collector.
var timed = &mode{env: []string{"GOGC=100"}}

// These modes repeat tests of the tiers quick and ci.
var (
	// With several processors, timers in testing/synctest can crash the race detector
	// (golang/go#78156). It finds races with one too.
	race = &mode{
		flags: []string{"-race", "-cpu=1"},
		// The race detector makes sync.Pool drop items, so package regexp exceeds this test's memory limit.
		except: regexp.MustCompile(`^(Example|TestFilesBeyondALimitAreRefusedInBoundedMemory$)`),
	}
	// Outside the workspace, the library gets the versions in its own go.mod.
	lowest = &mode{env: []string{"GOWORK=off"}}
	secure = &mode{env: []string{"METAETCDTEST_SECURE=1"}}
	slow   = &mode{env: []string{"METAETCDTEST_SLOW=1"}}
	canary = &mode{env: []string{"METAETCDTEST_CANARY=1"}}
	held   = &mode{
		env:     []string{"METAETCDTEST_CANARY=1", "METAETCDTEST_EAGER=1"},
		mustLog: "holds of the clock: ",
		// These tests expect reads to reach the coordinator, or advance the clock by hand.
		except: regexp.MustCompile(`^(TestMetrics|TestMetricsOfFailures|TestTracing)$`),
	}
	// The benchmarks of package testing have no thresholds, and must only work.
	goBenchmarks = &mode{flags: []string{"-bench=.", "-benchtime=2x"}}
)

var (
	library = in{".", "internal"}
	// mostConcurrent are the packages that CI runs with the race detector.
	mostConcurrent = in{
		"internal/clock", "internal/kv/commit", "internal/kv/crosstxn", "internal/log/feed", "internal/log/watch", "internal/syncutil",
	}
	// clockSuites are the suites whose processes may hold the clock.
	clockSuites = in{
		"tests/faults", "tests/client", "tests/conformance", "tests/ownership",
		"tests/integration", "tests/linearizability", "tests/recipes",
	}
)

// parts lists everything that runs, and docs/maturity.md says what each part checks.
// The order matters: if several parts could run a test in the same mode, the first does.
var parts = []part{
	{name: "quick", every: change, minutes: 4, tier: tier.Quick, mode: smallLogs},
	{name: "ci", every: change, minutes: 13, tier: tier.CI},
	{name: "ci-race", every: change, minutes: 2, tier: tier.Quick, mode: race, in: mostConcurrent},

	{name: "race", every: night, minutes: 9, tier: tier.Quick, mode: race, in: slices.Concat(library, in{"cmd/metaetcd/internal/server"})},
	{name: "race-library", every: week, minutes: 11, tier: tier.CI, mode: race, in: library},
	// Real servers under the race detector miss their own timeouts with less than a core.
	{
		name: "race-servers", every: week, minutes: 9, tier: tier.CI, mode: race, packagesAtOnce: runtime.NumCPU(),
		in: in{"cmd/metaetcd/internal", "metaetcdtest", "tests/ownership"},
	},
	{name: "race-faults", every: week, minutes: 12, tier: tier.CI, mode: race, in: in{"tests/faults"}},
	{name: "lowest", every: night, minutes: 4, tier: tier.Quick, mode: lowest, in: library},
	{name: "secure", every: night, minutes: 3, tier: tier.CI, mode: secure, in: in{"tests/reshard", "tests/conformance", "tests/limits"}},
	{
		name: "slow", every: night, minutes: 8, tier: tier.CI, mode: slow,
		in: in{"tests/faults", "tests/integration", "tests/linearizability"},
	},
	{name: "canary", every: week, minutes: 6, tier: tier.CI, mode: canary, in: clockSuites},
	{name: "held", every: night, minutes: 5, tier: tier.CI, mode: held, in: clockSuites},
	{name: "bench-go", every: week, minutes: 4, tier: tier.CI, mode: goBenchmarks},

	{name: "releases", every: night, minutes: 9, tier: tier.Long, in: in{"tests/releases"}},
	{name: "robustness", every: night, minutes: 11, tier: tier.Long, in: in{"tests/robustness"}},
	{name: "etcdsuite", every: night, minutes: 8, tier: tier.Long, in: in{"tests/etcdsuite"}, alone: true},
	{name: "versions", every: week, minutes: 26, tier: tier.Long, in: in{"tests/versions"}, alone: true},
	{name: "kube-storage", every: night, minutes: 11, tier: tier.Long, in: in{"tests/kubernetes/upstream"}, alone: true},
	{name: "kube-versions", every: week, minutes: 31, tier: tier.Long, in: in{"tests/kubernetes/versions"}, alone: true},
	{name: "long-stalls", every: week, minutes: 16, tier: tier.Long, in: in{"internal/admin/reshard TestStallAtEveryStepOfAMove"}},
	{name: "long-mover", every: week, minutes: 17, tier: tier.Long, in: in{"internal/admin/reshard"}},
	{name: "long-command", every: week, minutes: 30, tier: tier.Long, in: in{"cmd"}},
	{name: "long-faults", every: night, minutes: 21, tier: tier.Long, in: in{"tests/faults", "tests/reshard"}},
	{name: "long-histories", every: night, minutes: 10, tier: tier.Long, in: in{"tests/linearizability", "tests/integration"}},
	{name: "long-conformance", every: week, minutes: 13, tier: tier.Long, in: in{"tests/conformance"}},
	{name: "long-ownership", every: week, minutes: 18, tier: tier.Long, in: in{"tests/ownership"}},
	{
		name: "long-progress", every: night, minutes: 14, tier: tier.Long,
		in: in{"tests/roundtrips", "tests/progress", "tests/outages", "tests/comparison"},
	},
	{name: "long-suites", every: week, minutes: 17, tier: tier.Long, in: in{"tests"}},
	{name: "long-library", every: night, minutes: 2, tier: tier.Long},

	{name: "install", every: night, minutes: 20, tier: tier.Tools, in: in{"tests/install"}},
	{name: "s3", every: week, minutes: 1, tier: tier.Tools, in: in{"cmd/metaetcd"}},
	{
		name: "kube-controllers", every: week, minutes: 44, tier: tier.Tools, make: "bin/metaetcd", alone: true,
		in: in{"tests/kubernetes/integration TestControllerTestsEndAsOnEtcd"},
	},
	{
		name: "kube-integration", every: week, minutes: 49, tier: tier.Tools, make: "bin/metaetcd", alone: true,
		in: in{"tests/kubernetes/integration"},
	},
	{
		name: "kube-conformance", every: week, minutes: 24, tier: tier.Tools, make: "kube-conformance-binaries", alone: true,
		in: in{"tests/kubernetes/controlplane TestConformance"},
	},
	{name: "kube", every: week, minutes: 17, tier: tier.Tools, make: "kube-binaries", alone: true},

	{name: "container", every: week, minutes: 9, tier: tier.Root, in: in{"tests/container"}},
	{name: "programs", every: week, minutes: 4, tier: tier.Root, in: in{"tests/ecosystem"}, alone: true},
	{name: "kubeadm", every: week, minutes: 22, tier: tier.Root, in: in{"tests/kubernetes"}, make: "kube-binaries", alone: true},
	{
		name: "soak", every: week, minutes: 18, tier: tier.Root, alone: true,
		in: in{"tests/nodes TestRandomFaults", "tests/nodes TestResourcesLevelOff"},
	},
	{name: "nodes", every: night, minutes: 22, tier: tier.Root, alone: true},

	{name: "ecosystem", every: week, minutes: 9, tier: tier.Debian, in: in{"tests/ecosystem"}, make: "client-tools", alone: true},
	{name: "hosts", every: week, minutes: 34, tier: tier.Debian, make: "debian-base", alone: true},

	bench("bench-moves", 22, in{"tests/bench/reshard", "tests/bench/resume"}),
	bench("bench-backup", 15, in{"tests/bench/backup", "tests/bench/fleet"}),
	bench("bench-migrate", 10, in{"tests/bench/migrate"}),
	bench("bench-capacity", 17, in{"tests/bench/capacity"}),
	bench("bench-disks", 38, in{"tests/bench/scale TestFloorsOnRealDisks"}),
	bench("bench-scale", 26, in{"tests/bench/scale", "tests/bench/tuning", "tests/bench/advice", "tests/bench/neighbour", "tests/internal"}),
	bench("bench-overload", 10, in{"tests/bench/overload"}),
	bench("bench-one", 32, in{"tests/bench"}),
	{name: "bench-kube", every: week, minutes: 17, tier: tier.Bench, mode: timed, make: "kube-binaries", alone: true},
}

func bench(name string, minutes int, dirs in) part {
	return part{name: name, every: week, minutes: minutes, tier: tier.Bench, mode: timed, in: dirs, alone: true}
}
