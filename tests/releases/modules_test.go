package releases_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// A program may upgrade the library and keep its other modules. These are the ones
// that each release has.
var releasedModules = map[release.Commit][]string{
	release.V0_1:  {"metaetcdtest"},
	release.V0_2:  {"metaetcdtest"},
	release.V0_3:  {"metaetcdtest", "kube"},
	release.V0_4:  {"metaetcdtest", "kube"},
	release.V0_5:  {"metaetcdtest", "kube"},
	release.V0_6:  {"metaetcdtest", "kube"},
	release.V0_7:  {"metaetcdtest", "kube"},
	release.V0_8:  {"metaetcdtest", "kube"},
	release.V0_9:  {"metaetcdtest", "kube"},
	release.V0_10: {"metaetcdtest", "kube"},
}

// Earlier releases use no internal name that 0.5 does not. TestReleasedModulesRun covers 0.6 to 0.8.
func TestReleasedModulesCompile(t *testing.T) {
	tier.Set(t, tier.CI)
	for _, commit := range []release.Commit{release.V0_5, release.V0_9, release.V0_10} {
		t.Run(commit.String(), func(t *testing.T) {
			succeeds(t, release.Export(t, commit).GoOnToday(t, releasedModules[commit], "build"))
		})
	}
}

// The released modules pass their own tests on today's library.
func TestReleasedModulesRun(t *testing.T) {
	tier.Set(t, tier.Long)
	for commit, modules := range releasedModules {
		t.Run(commit.String(), func(t *testing.T) {
			cmd := release.Export(t, commit).GoOnToday(t, modules, "test", "-v", "-vet=off", "-count=1", "-ldflags=-s -w")
			cmd.Env = append(cmd.Environ(), "METAETCD_TIER=")
			require.Contains(t, succeeds(t, cmd), "--- PASS")
		})
	}
}
