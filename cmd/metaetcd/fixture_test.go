package main

import (
	"bytes"
	"math"
	"os"
	"runtime/debug"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// binaries is the directory for binaries that tests build.
var binaries string

func TestMain(m *testing.M) {
	// In a container, serve would fit its limits to the cgroup's, and log that.
	if err := os.Setenv("GOMEMLIMIT", "off"); err != nil {
		panic(err)
	}
	debug.SetMemoryLimit(math.MaxInt64) // the runtime has read the variable already

	var err error
	if binaries, err = os.MkdirTemp("", "metaetcd-binaries-"); err != nil {
		panic(err)
	}
	goleak.VerifyTestMain(m, goleak.Cleanup(func(code int) {
		_ = os.RemoveAll(binaries)
		os.Exit(code)
	}))
}

// flagsOf names the clusters on a command line.
func flagsOf(c *metaetcdtest.Cluster) []string {
	args := []string{"--coordinator=" + urls(c.Coordinator)}
	for _, m := range c.Members {
		args = append(args, "--member="+m.Name()+"="+urls(m))
	}
	return args
}

func urls(n *metaetcdtest.Node) string { return "http://" + strings.Join(n.Endpoints(), ",http://") }

// outcome is the result of running a command line.
type outcome struct {
	code           int
	stdout, stderr string
}

func call(t *testing.T, args ...string) outcome {
	t.Helper()
	var stdout, stderr bytes.Buffer
	code := run(bounded(t), args, &stdout, &stderr)
	return outcome{code, stdout.String(), stderr.String()}
}

// succeed runs a command line that must succeed, and returns its output.
func succeed(t *testing.T, args ...string) string {
	t.Helper()
	o := call(t, args...)
	require.Zero(t, o.code, "metaetcd %s\n%s", strings.Join(args, " "), o.stderr)
	return o.stdout
}
