package releases_test

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// The commands of a release give the same results with and without the directory of a partial
// backup, and its run leaves that alone. Pointed at the directory, they read it as a backup.
func TestReleasesIgnoreThePartialBackup(t *testing.T) {
	tier.Set(t, tier.Long)
	s, dir := newNumberedSite(t), filepath.Join(t.TempDir(), "backup")
	today, partial := buildCommand(t), filepath.Join(dir, "partial")
	s.recordAnOutage(today, dir)
	without := filepath.Join(t.TempDir(), "backup")
	require.NoError(t, os.CopyFS(without, os.DirFS(dir)))
	require.NoError(t, os.RemoveAll(filepath.Join(without, "partial")))
	verified := s.backup(today, "verify", partial)

	var binaries []string
	for _, commit := range []release.Commit{release.V0_9, release.V0_10} {
		old := release.Export(t, commit).Command(t)
		binaries = append(binaries, old)
		for _, command := range []string{"list", "verify", "log"} {
			require.Equal(t, s.backup(old, command, without), s.backup(old, command, dir), "%s of %s", command, commit)
		}
		file := filepath.Join(t.TempDir(), "backup.db")
		require.Contains(t, s.backup(old, "export", dir, file), ": 2 keys at revision")
		require.Contains(t, s.backup(old, "export", partial, file), ": 3 keys at revision")
	}

	s.Members[1].Start()
	for _, old := range binaries {
		stop := s.runBackup(old, dir, "--keep=1ms", "--snapshot-interval=100ms")
		s.awaitBackedUp(old, dir, "1/after")
		stop()
	}
	intact, _, _ := strings.Cut(verified, "\n")
	require.Contains(t, s.backup(today, "verify", partial), intact)
}

// recordAnOutage leaves two keys in a backup and a third in its partial backup, and member 1 down.
func (s *site) recordAnOutage(binary, dir string) {
	stop := s.runBackup(binary, dir)
	s.awaitBackedUp(binary, dir, "0/before")
	s.awaitBackedUp(binary, dir, "1/before")
	stop()
	s.Members[1].Stop()
	stop = s.runBackup(binary, dir, "--partial-after=1s")
	s.awaitBackedUp(binary, filepath.Join(dir, "partial"), "0/during")
	stop()
}

// backup runs a subcommand of `backup` that needs no cluster.
func (s *site) backup(binary string, args ...string) string {
	return succeeds(s.t, exec.CommandContext(s.ctx, binary, append([]string{"backup"}, args...)...))
}

func (s *site) runBackup(binary, dir string, flags ...string) (stop func()) {
	ctx, cancel := context.WithCancel(s.ctx)
	args := append(s.flags(), "backup", "run", "--to", dir, "--interval=50ms")
	run := exec.CommandContext(ctx, binary, append(args, flags...)...)
	run.Stderr = s.t.Output()
	run.Cancel = func() error { return run.Process.Signal(syscall.SIGTERM) }
	require.NoError(s.t, run.Start())
	stop = func() {
		cancel()
		_ = run.Wait()
	}
	s.t.Cleanup(stop)
	return stop
}

// awaitBackedUp writes a key, and waits until the newest state of a backup has it.
func (s *site) awaitBackedUp(binary, dir, key string) {
	client := s.Client(s.t)
	defer client.Close()
	put, err := client.Put(s.ctx, key, "")
	require.NoError(s.t, err)
	require.Eventually(s.t, func() bool {
		out, _ := exec.CommandContext(s.ctx, binary, "backup", "verify", dir).Output()
		_, newest, _ := strings.Cut(string(out), "the newest state is revision ")
		var revision int64
		_, _ = fmt.Sscan(newest, &revision)
		return revision >= put.Header.Revision
	}, testTimeout, 100*time.Millisecond)
}
