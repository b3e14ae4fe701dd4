package metaetcdtest_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/server/v3/embed"
	"go.etcd.io/etcd/server/v3/storage/wal"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

const childEnv = "METAETCDTEST_CHILD"

func isChild() bool { return os.Getenv(childEnv) != "" }

// runInChild repeats the test in a new process with an empty TMPDIR, and returns
// its output.
func runInChild(t *testing.T, env ...string) (string, error) {
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
	cmd.Env = append(cmd.Environ(), childEnv+"=1", "TMPDIR="+t.TempDir(), "GOTMPDIR=")
	cmd.Env = append(cmd.Env, env...)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func TestThreeMembersTakeLittleOfTMPDIR(t *testing.T) {
	t.Parallel()
	if !isChild() {
		out, err := runInChild(t, "METAETCDTEST_SMALL_WAL=1")
		require.NoError(t, err, out)
		return
	}
	metaetcdtest.New(t, 3, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) {
		if !strings.HasPrefix(cfg.Dir, os.TempDir()) {
			t.Errorf("%s is outside TMPDIR", cfg.Dir)
		}
	})).Client(t)
	// The files' sizes would overstate it, because etcd's database is sparse.
	out, err := exec.CommandContext(t.Context(), "du", "-sm", os.TempDir()).Output()
	require.NoError(t, err)
	var mib int
	_, err = fmt.Sscan(string(out), &mib)
	require.NoError(t, err)
	require.LessOrEqual(t, mib, 64)
}

func TestOtherEtcdsKeepTheirWALSize(t *testing.T) {
	t.Parallel()
	if !isChild() {
		out, err := runInChild(t, "METAETCDTEST_SMALL_WAL=")
		require.NoError(t, err, out)
		return
	}
	metaetcdtest.Plain(t)
	require.EqualValues(t, 64_000_000, wal.SegmentSizeBytes)
}

func TestAFatalErrorPrintsItsCause(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string][]metaetcdtest.Option{"embedded": nil, "process": {metaetcdtest.WithProcesses()}} {
		t.Run(name, func(t *testing.T) {
			if isChild() {
				loseTheWAL(t, opts)
				return
			}
			out, _ := runInChild(t, "METAETCDTEST_SMALL_WAL=1")
			require.Regexp(t, `FATAL.*plain-0.*no such file or directory`, out)
		})
	}
}

// loseTheWAL takes a server's log away, and writes until the server needs a new
// segment.
func loseTheWAL(t *testing.T, opts []metaetcdtest.Option) {
	var dir string
	node := metaetcdtest.Plain(t, append(opts, metaetcdtest.WithEtcdConfig(func(cfg *embed.Config) { dir = cfg.Dir }))...)
	require.NoError(t, os.Rename(filepath.Join(dir, "member", "wal"), filepath.Join(dir, "lost")))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	cli := node.Client(t)
	for range 8 {
		if _, err := cli.Put(ctx, "/k", strings.Repeat("v", 1<<20)); err != nil {
			return
		}
	}
}
