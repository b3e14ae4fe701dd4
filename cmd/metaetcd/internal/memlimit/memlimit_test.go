package memlimit

import (
	"runtime/debug"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestOnlyTheVariableRaisesTheLimit(t *testing.T) {
	const most, chosen = 32 << 20, 1 << 30
	defer debug.SetMemoryLimit(debug.SetMemoryLimit(-1))
	for variable, want := range map[string]int64{"": most, "1GiB": chosen} {
		t.Setenv("GOMEMLIMIT", variable)
		debug.SetMemoryLimit(chosen) // The runtime reads the variable only at its start.
		require.Equal(t, want, ApplyAtMost(most))
		require.Equal(t, want, debug.SetMemoryLimit(-1))
	}
}
