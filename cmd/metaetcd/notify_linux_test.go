package main

import (
	"context"
	"io"
	"net"
	"os"
	"path/filepath"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// startsAsUnit runs a command as systemd runs a unit of Type=notify, and reports
// whether `systemctl start` would succeed.
func startsAsUnit(t *testing.T, args ...string) bool {
	socket := filepath.Join(t.TempDir(), "notify")
	t.Setenv("NOTIFY_SOCKET", socket)
	systemd, err := net.ListenPacket("unixgram", socket)
	require.NoError(t, err)
	defer func() { _ = systemd.Close() }()
	var running sync.WaitGroup
	defer running.Wait()
	ctx, stop := context.WithCancel(bounded(t))
	defer stop()
	running.Go(func() {
		run(ctx, args, io.Discard, t.Output())
		_, _ = systemd.WriteTo([]byte("exited"), systemd.LocalAddr())
	})
	message := make([]byte, 100)
	n, _, err := systemd.ReadFrom(message)
	require.NoError(t, err)
	return string(message[:n]) == "READY=1"
}

func TestNotifySystemd(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	for _, args := range [][]string{{"serve", "--listen-client-urls=http://127.0.0.1:0"}, {"backup", "run", "--to", t.TempDir()}} {
		args = append(args, flagsOf(cluster)...)
		require.True(t, startsAsUnit(t, args...), args)
		require.False(t, startsAsUnit(t, append(args, "--segments=7")...), args)
	}
	ofAnother := t.TempDir()
	require.NoError(t, os.CopyFS(ofAnother, os.DirFS("internal/backup/testdata/release0.4")))
	require.False(t, startsAsUnit(t, append(flagsOf(cluster), "backup", "run", "--to", ofAnother)...))
}
