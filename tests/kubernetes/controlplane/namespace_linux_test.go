package controlplane_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// isolatedEnv is set in the process that isolate starts.
const isolatedEnv = "METAETCD_TEST_ISOLATED"

// isolate runs a test in a new process with namespaces of its own. The test is
// root there, reaches no network but its own, and its mounts and processes end
// with it. It has an empty /run.
func isolate(t *testing.T, test func(*testing.T)) {
	t.Helper()
	requireBinaries(t)
	if os.Getenv(isolatedEnv) != "" {
		require.Equal(t, 1, os.Getpid(), "%s is set outside the namespaces", isolatedEnv)
		execute(t, "mount", "--make-rprivate", "/")
		execute(t, "mount", "-t", "proc", "proc", "/proc")
		execute(t, "ip", "link", "set", "lo", "up")
		execute(t, "mount", "-t", "tmpfs", "tmpfs", "/run")
		test(t)
		return
	}
	ids := 1
	if os.Getuid() == 0 {
		ids = 1 << 16 // pods can have users of their own
	}
	cmd := exec.CommandContext(t.Context(), os.Args[0], slices.Concat(os.Args[1:], []string{"-test.run=^" + t.Name() + "$", "-test.count=1"})...)
	cmd.SysProcAttr = &syscall.SysProcAttr{
		Cloneflags:                 syscall.CLONE_NEWUSER | syscall.CLONE_NEWNET | syscall.CLONE_NEWNS | syscall.CLONE_NEWPID,
		UidMappings:                []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: ids}},
		GidMappings:                []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: ids}},
		GidMappingsEnableSetgroups: ids > 1,
		Pdeathsig:                  syscall.SIGKILL,
	}
	cmd.Env, cmd.Stdout, cmd.Stderr = append(os.Environ(), isolatedEnv+"=1"), t.Output(), t.Output()
	require.NoError(t, cmd.Run())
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
