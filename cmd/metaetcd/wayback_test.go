//go:build unix

package main

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cutover"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// The file has the writes until the signal. A second run does not touch it.
func TestSnapshotSaveFollows(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	cli := cluster.Client(t)
	file := filepath.Join(t.TempDir(), "back.db")
	args := append(flagsOf(cluster), "snapshot", "save", file, "--follow")
	out, w := io.Pipe()
	code := make(chan int, 1)
	go func() {
		code <- run(t.Context(), args, w, w)
		_ = w.Close()
	}()
	var output []string
	for lines := bufio.NewScanner(out); lines.Scan(); {
		output = append(output, lines.Text())
		if lines.Text() != cutover.ReadyMessage {
			continue
		}
		for i := range 50 {
			_, err := cli.Put(t.Context(), fmt.Sprint("/jobs/", i%20), "")
			require.NoError(t, err)
		}
		require.NoFileExists(t, file)
		require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGUSR1))
	}
	require.Zero(t, <-code, strings.Join(output, "\n"))
	require.Contains(t, output[len(output)-1], "20 keys at revision")

	again := call(t, args...)
	require.Equal(t, 1, again.code)
	require.Contains(t, again.stderr, "remove it, or choose another name")
	succeed(t, "snapshot", "status", file)
}
