package controlplane_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/tests/internal/isolated"
)

// isolate runs a test in a new process with namespaces of its own; see isolated.Start.
func isolate(t *testing.T, test func(*testing.T)) {
	t.Helper()
	requireBinaries(t)
	if isolated.Inside() {
		isolated.SetUp(t)
		test(t)
		return
	}
	users := 1
	if os.Getuid() == 0 {
		users = 1 << 16 // pods can have users of their own
	}
	isolated.Start(t, isolated.Config{Users: users, Flags: os.Args[1:]})
}

// execute runs a program to its successful end, and returns its output.
func execute(t *testing.T, argv ...string) string {
	t.Helper()
	out, err := exec.CommandContext(t.Context(), argv[0], argv[1:]...).CombinedOutput()
	require.NoError(t, err, "%q:\n%s", argv, out)
	return string(out)
}

// background runs a program, with an empty environment, until the test ends.
func background(t *testing.T, name string, argv ...string) {
	t.Helper()
	log, err := os.Create(filepath.Join(t.ArtifactDir(), name+".log"))
	require.NoError(t, err)
	cmd := exec.CommandContext(t.Context(), argv[0], argv[1:]...)
	cmd.Env, cmd.Stdout, cmd.Stderr = []string{"HOME=" + t.TempDir()}, log, log
	require.NoError(t, cmd.Start())
	t.Cleanup(func() {
		_ = cmd.Wait()
		_ = log.Close()
	})
}
