//go:build unix

package main

import (
	"bufio"
	"fmt"
	"io"
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// A served meta cluster migrates to one with more members while it is written
// to.
func TestMoveToMoreMembers(t *testing.T) {
	tier.Set(t, tier.CI)
	first, second := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync()), metaetcdtest.New(t, 3, metaetcdtest.WithUnsafeNoFsync())
	cli := first.Client(t)
	put := func(i int) {
		_, err := cli.Put(t.Context(), fmt.Sprintf("/jobs/%d", i%70), fmt.Sprint(i))
		require.NoError(t, err)
	}
	for i := range 200 {
		put(i)
	}
	s := startServing(t, append([]string{"serve", "--listen-client-urls=http://127.0.0.1:0"}, flagsOf(first)...)...)
	out, w := io.Pipe()
	code := make(chan int, 1)
	go func() {
		code <- run(t.Context(), append(flagsOf(second), "import", "--follow", "--from", s.url), w, w)
		_ = w.Close()
	}()
	var output []string
	for lines := bufio.NewScanner(out); lines.Scan(); {
		if output = append(output, lines.Text()); strings.Contains(lines.Text(), "following the source") {
			for i := range 50 {
				put(i)
			}
			require.NoError(t, syscall.Kill(os.Getpid(), syscall.SIGUSR1))
		}
	}
	require.Zero(t, <-code, strings.Join(output, "\n"))
	require.Equal(t, list(t, cli), list(t, second.Client(t)))
}
