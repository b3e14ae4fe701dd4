package controlplane_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/tests/internal/isolated"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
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

// newWorldAt is newWorld for API servers that register in the Service
// default/kubernetes, each on port 6443 of an IP. Call it only inside isolate.
func newWorldAt(t *testing.T, p procedure, ips ...string) *world {
	t.Helper()
	var addresses []string
	for _, ip := range ips {
		execute(t, "ip", "address", "add", ip, "dev", "lo")
		addresses = append(addresses, ip+":6443")
	}
	w := newWorld(t, p, len(ips))
	var err error
	w.plane, err = controlplane.NewAt(t.TempDir(), w.logs, addresses...)
	require.NoError(t, err)
	t.Cleanup(w.plane.Kill)
	return w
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
