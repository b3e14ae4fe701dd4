package isolated

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

const insideEnv = "METAETCD_TEST_ISOLATED"

// Config describes the process that Start starts.
type Config struct {
	// Users is how many user and group IDs its user namespace has. With 0 it has none,
	// so it can mount disk images. Any number but 1 needs root.
	Users int
	// Flags and Env are for the test binary.
	Flags, Env []string
}

// Start runs the calling test again, and waits until it has passed. The test is root
// there, reaches no network but its own, and its mounts and processes end with it.
func Start(t *testing.T, config Config) {
	t.Helper()
	tier.Tool(t, "ip")
	argv := Argv(t, config.Flags)
	cmd := exec.CommandContext(t.Context(), argv[0], argv[1:]...)
	cmd.Env = slices.Concat(os.Environ(), config.Env, []string{insideEnv + "=1"})
	attr := &syscall.SysProcAttr{
		Cloneflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS | syscall.CLONE_NEWPID,
		Pdeathsig:  syscall.SIGKILL,
	}
	if config.Users > 0 {
		attr.Cloneflags |= syscall.CLONE_NEWUSER
		attr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: config.Users}}
		attr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: config.Users}}
		attr.GidMappingsEnableSetgroups = config.Users > 1
	}
	cmd.SysProcAttr = attr
	RequirePass(t, cmd)
}

// Inside reports whether Start has started this process. The test must then call SetUp
// before it mounts anything.
func Inside() bool { return os.Getenv(insideEnv) != "" }

// SetUp gives the namespaces private mounts, their own /proc, an empty /run and a
// loopback interface.
func SetUp(t *testing.T) {
	t.Helper()
	require.Equal(t, 1, os.Getpid(), "%s is set outside the namespaces", insideEnv)
	const script = "mount --make-rprivate /; mount -t proc proc /proc; mount -t tmpfs tmpfs /run; ip link set lo up"
	out, err := exec.CommandContext(t.Context(), "sh", "-ec", script).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

// Argv returns the command line that runs only the calling test, once.
func Argv(t *testing.T, flags []string) []string {
	self, err := os.Executable()
	require.NoError(t, err)
	only := "^" + strings.ReplaceAll(regexp.QuoteMeta(t.Name()), "/", "$/^") + "$"
	return slices.Concat([]string{self}, flags, []string{"-test.v", "-test.count=1", "-test.run=" + only})
}

// RequirePass runs a command that executes Argv. A test that was skipped there, or has
// not run, does not count as passed.
func RequirePass(t *testing.T, cmd *exec.Cmd) {
	t.Helper()
	var output bytes.Buffer
	cmd.Stdout = io.MultiWriter(t.Output(), &output)
	cmd.Stderr = cmd.Stdout
	require.NoError(t, cmd.Run())
	require.Contains(t, output.String(), fmt.Sprintf("--- PASS: %s (", t.Name()))
}
