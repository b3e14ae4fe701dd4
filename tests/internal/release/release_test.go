package release_test

import (
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

func TestProgramUsesTheLibraryOfItsRelease(t *testing.T) {
	tier.Set(t, tier.CI)
	for commit, want := range map[release.Commit]string{release.V0_1: "false", release.V0_2: "true"} {
		out, err := exec.CommandContext(t.Context(), release.Export(t, commit).Program(t, "testdata/hello")).Output()
		require.NoError(t, err)
		require.Equal(t, want, string(out), commit)
	}
}
