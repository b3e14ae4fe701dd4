package seed

import (
	"os"
	"os/exec"
	"regexp"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

// TestBubblesOfOneTestDiffer is also the test that TestTheLoggedSeedRepeatsARun runs.
func TestBubblesOfOneTestDiffer(t *testing.T) {
	drawn := map[uint64]bool{}
	for range 3 {
		synctest.Test(t, func(t *testing.T) {
			require.Same(t, Rand(t), Rand(t))
			number := Rand(t).Uint64()
			t.Log("drew", number)
			drawn[number] = true
		})
	}
	require.Len(t, drawn, 3)
}

func TestTheLoggedSeedRepeatsARun(t *testing.T) {
	run := func(setting string) (drawn []string, logged string) {
		cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.run=^TestBubblesOfOneTestDiffer$")
		cmd.Env = append(cmd.Environ(), setting)
		out, err := cmd.Output()
		require.NoError(t, err)
		line := regexp.MustCompile(`to repeat: (METAETCD_SEED=\d+) .*-run '\^TestBubblesOfOneTestDiffer\$'`).FindSubmatch(out)
		require.NotNil(t, line, "%s", out)
		return regexp.MustCompile(`drew \d+`).FindAllString(string(out), -1), string(line[1])
	}
	first, logged := run(Variable + "=")
	require.Len(t, first, 3)

	again, _ := run(logged)
	require.Equal(t, first, again)
	other, _ := run(Variable + "=")
	require.NotEqual(t, first, other)
}
