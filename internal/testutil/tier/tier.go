// Package tier says when a test runs: before each commit, in CI, or at night.
//
// A test is in the quick tier unless its first statement is a call of [Set].
// The runner in tests/run finds those calls in the source, so a new test needs
// no entry in a list. docs/testing.md describes the tiers.
package tier

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"testing"
)

// Switch is the environment variable that names the running tier. Without it,
// go test runs the quick tier and CI's.
const Switch = "METAETCD_TIER"

// Tier is a named set of tests. Every test is in exactly one tier. The value is the
// constant's name but for case and hyphens, and tests/run accepts it as an argument.
type Tier string

const (
	// Quick is what a contributor runs before each commit. It needs only Go.
	Quick Tier = "quick"
	// CI is what every change must pass besides.
	CI Tier = "ci"
	// All is a value of [Switch] that lets every test run, at its usual size.
	All Tier = "all"
)

// The tiers that run at night, either daily or weekly.
const (
	// Long holds the tests that only take too long for CI. When it runs, the
	// packages that use [Size] run again.
	Long Tier = "long"
	// Pairs holds every pair of faults.
	Pairs Tier = "pairs"
	// Nodes holds the nodes' cases on real etcds.
	Nodes Tier = "nodes"
	// NodeChanges holds the nodes' planned changes.
	NodeChanges Tier = "nodechanges"
	// PowerCuts holds the nodes and the commands on disks that lose unsynced writes.
	PowerCuts Tier = "powercuts"
	// Hosts holds the package, its units and the manual's procedures on Debian hosts.
	Hosts Tier = "hosts"
	// Soak holds the nodes under random faults.
	Soak Tier = "soak"
	// Runbooks holds the pages of the manual whose commands run as they stand.
	Runbooks Tier = "runbooks"
	// Space holds the tests of nodes with full members and full disks.
	Space Tier = "space"
	// Releases holds the long comparisons with earlier releases.
	Releases Tier = "releases"
	// Install holds what a user does outside the checkout.
	Install Tier = "install"
	// Container holds what a newcomer runs, under the limits of a container.
	Container Tier = "container"
	// Robustness holds etcd's robustness traffic and model.
	Robustness Tier = "robustness"
	// EtcdSuite holds etcd's integration tests.
	EtcdSuite Tier = "etcdsuite"
	// Versions holds the runs on each supported version of etcd.
	Versions Tier = "versions"
	// VersionsMixed holds the run on a mixture of those versions.
	VersionsMixed Tier = "versions-mixed"
	// S3 holds the backup to a real S3 server.
	S3 Tier = "s3"
	// Prometheus holds the alerts and the dashboard on a real Prometheus.
	Prometheus Tier = "prometheus"
	// Image holds the image and Compose on podman.
	Image Tier = "image"
	// Clients holds Patroni, and the client libraries of other languages.
	Clients Tier = "clients"
	// Programs holds the tests of Cilium and Vitess.
	Programs Tier = "programs"
	// KubeStorage holds the storage tests of k8s.io/apiserver.
	KubeStorage Tier = "kube-storage"
	// KubeVersions holds the runs on each supported version of Kubernetes.
	KubeVersions Tier = "kube-versions"
	// KubeIntegration holds Kubernetes' integration tests of the API server.
	KubeIntegration Tier = "kube-integration"
	// KubeControllers holds Kubernetes' integration tests of controllers.
	KubeControllers Tier = "kube-controllers"
	// KubeResources holds Kubernetes' integration tests of resources.
	KubeResources Tier = "kube-resources"
	// Kube holds the tests on real control planes.
	Kube Tier = "kube"
	// KubeConformance holds Kubernetes' conformance tests that need no container.
	KubeConformance Tier = "kube-conformance"
	// Kubeadm holds the control planes that kubeadm sets up.
	Kubeadm Tier = "kubeadm"
	// Chart holds the Helm chart on a real control plane.
	Chart Tier = "chart"
	// Bench holds the benchmarks that compare speeds with thresholds.
	Bench Tier = "bench"
)

// Known lists the tiers that a test can be in.
var Known = []Tier{
	Quick, CI, Long, Pairs, Nodes, NodeChanges, PowerCuts, Hosts, Soak, Runbooks, Space, Releases, Install, Container,
	Robustness, EtcdSuite, Versions, VersionsMixed, S3, Prometheus, Image, Clients, Programs,
	KubeStorage, KubeVersions, KubeIntegration, KubeControllers, KubeResources, Kube, KubeConformance, Kubeadm, Chart, Bench,
}

// Set puts a test into a tier, and skips it if that tier is not running. It must
// be the first statement of a top-level test.
func Set(tb testing.TB, tier Tier) {
	tb.Helper()
	if !tier.runsIn(running()) {
		tb.Skipf("%s=%s runs this test", Switch, tier)
	}
}

func (t Tier) runsIn(running Tier) bool {
	if t == CI {
		return running != Quick
	}
	return running == t || running == All
}

// named returns the value of the switch, which may be empty. It panics on an unknown
// one, with which a run would skip the wanted tests, and pass.
func named() Tier {
	name := Tier(os.Getenv(Switch))
	if name != "" && name != All && !slices.Contains(Known, name) {
		panic(fmt.Sprintf("%s is %q, but must be %s or one of %s. For any other part, use make nightly PART=NAME", Switch, name, All, Known))
	}
	return name
}

func running() Tier {
	if name := named(); name != "" {
		return name
	}
	if testing.Short() {
		return Quick
	}
	return CI
}

// AtNight reports whether a single tier other than [Quick] and [CI] is running.
func AtNight() bool {
	switch named() {
	case "", Quick, CI, All:
		return false
	default:
		return true
	}
}

// Size returns long at night, and usual otherwise.
func Size[T any](usual, long T) T {
	if AtNight() {
		return long
	}
	return usual
}

// Tool returns the path of a program that the test needs. If the program is
// missing, the test fails in a tier, and is skipped under a plain go test.
func Tool(tb testing.TB, name string) string {
	tb.Helper()
	path, err := exec.LookPath(name)
	if err != nil {
		Missing(tb, name+" is not in PATH; install it with scripts/tools.sh, or else from your distribution")
	}
	return path
}

// Missing ends a test that lacks something which the machine should have. The
// test fails in a tier, and is skipped under a plain go test.
func Missing(tb testing.TB, what string) {
	tb.Helper()
	if named() != "" {
		tb.Fatal(what)
	}
	tb.Skip(what)
}

// NotApplicableMark begins the message of the only skip that a tier accepts.
const NotApplicableMark = "not applicable: "

// NotApplicable skips a test that has no meaning on this system or in this mode,
// whatever is installed. The runner lists it with the reason.
func NotApplicable(tb testing.TB, reason string) {
	tb.Helper()
	tb.Skip(NotApplicableMark + reason)
}
