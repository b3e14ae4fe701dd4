// Package tier sorts tests by what they need: only Go, more time, other programs,
// root or a quiet machine.
//
// A test is in the quick tier unless its first statement is a call of [Set].
// The runner in tests/run finds those calls in the source, so a new test needs
// no entry in a list. CONTRIBUTING.md describes the tiers.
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

// Tier is a set of tests that need the same. Every test is in exactly one tier. The value
// is the constant's name in lower case, and tests/run accepts it as an argument.
type Tier string

const (
	// Quick needs only Go. A contributor runs it before each commit.
	Quick Tier = "quick"
	// CI needs a few minutes more, the git history and helm. Every change must pass it.
	CI Tier = "ci"
	// Long needs more time than CI has. When it runs, the packages that use [Size] run again.
	Long Tier = "long"
	// Tools needs the programs that scripts/tools.sh installs: Kubernetes' and rclone.
	Tools Tier = "tools"
	// Root also needs Linux and root, to make namespaces, mounts and cgroups.
	Root Tier = "root"
	// Debian also needs the tree of scripts/debian.sh, from which it boots hosts.
	Debian Tier = "debian"
	// Bench needs a quiet machine, because it compares speeds with thresholds.
	Bench Tier = "bench"

	// All is a value of [Switch] that lets every test run, at its usual size.
	All Tier = "all"
)

// Known lists the tiers that a test can be in.
var Known = []Tier{Quick, CI, Long, Tools, Root, Debian, Bench}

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
		panic(fmt.Sprintf("%s is %q, but must be %s or one of %s. For a part, use make nightly PART=NAME", Switch, name, All, Known))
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
