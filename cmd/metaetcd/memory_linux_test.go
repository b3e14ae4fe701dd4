package main

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"os"
	"os/exec"
	"runtime/debug"
	"strconv"
	"strings"
	"syscall"
	"testing"

	"github.com/gorilla/websocket"
	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

const (
	// childArgs is the variable that makes TestMemoryCap run a command line.
	childArgs = "TEST_MEMORY_CAP_ARGS"
	// childLimit stands in for that command's GOMEMLIMIT, which TestMain turns off.
	childLimit = "TEST_MEMORY_CAP_LIMIT"
)

// TestMemoryCap runs a server in its own process, and compares its peak memory
// with a cap. The lists are twice the budget, as a gigabyte is by default.
func TestMemoryCap(t *testing.T) {
	tier.Set(t, tier.CI)
	if args := os.Getenv(childArgs); args != "" {
		if limit, err := strconv.ParseInt(os.Getenv(childLimit), 10, 64); err == nil {
			debug.SetMemoryLimit(limit)
		}
		os.Exit(run(t.Context(), strings.Fields(args), io.Discard, os.Stderr))
	}
	t.Parallel()
	const valueBytes, lists = 16 << 10, 4
	size := tier.Size(64<<20, 256<<20)
	ctx, cancel := context.WithTimeout(t.Context(), waitTimeout)
	defer cancel()
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	meta := cluster.Client(t)
	var group errgroup.Group
	group.SetLimit(32)
	for i := range size / valueBytes {
		group.Go(func() error {
			_, err := meta.Put(ctx, fmt.Sprint("/list/", i), strings.Repeat("x", valueBytes))
			return err
		})
	}
	require.NoError(t, group.Wait())
	url, peak := startChild(ctx, t, append(flagsOf(cluster), anyPort, fmt.Sprint("--max-inflight-response-bytes=", size/2)))
	idle := peak()

	socket, _, err := websocket.DefaultDialer.DialContext(ctx, "ws"+strings.TrimPrefix(url, "http")+"/v3/watch", nil)
	require.NoError(t, err)
	defer context.AfterFunc(ctx, func() { _ = socket.Close() })()
	require.NoError(t, socket.WriteMessage(websocket.TextMessage, []byte(`"`+strings.Repeat("A", size))))
	_, response, err := socket.ReadMessage()
	require.NoError(t, err)
	require.NoError(t, socket.Close())
	require.Contains(t, string(response), "request is too large")
	require.Less(t, peak()-idle, size/2)

	for range lists {
		cli := dial(t, url)
		group.Go(func() error {
			resp, err := cli.Get(ctx, "/list/", clientv3.WithPrefix())
			if err == nil && len(resp.Kvs) != size/valueBytes {
				err = fmt.Errorf("the list has %d keys", len(resp.Kvs))
			}
			return err
		})
	}
	require.NoError(t, group.Wait())
	t.Logf("idle: %d MiB; %d lists: %.1f times the size of one", idle>>20, lists, float64(peak()-idle)/float64(size))
	require.Less(t, peak()-idle, lists*size)
}

// startChild runs `metaetcd serve` in another process until the test ends. peak
// returns the most bytes that it has had in memory.
func startChild(ctx context.Context, t *testing.T, args []string) (url string, peak func() int) {
	t.Helper()
	child := exec.CommandContext(ctx, os.Args[0], "-test.run=^TestMemoryCap$")
	child.Env = append(os.Environ(), childArgs+"=serve "+strings.Join(args, " "), "TMPDIR="+t.TempDir(), "GOGC=100")
	child.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	logs, err := child.StderrPipe()
	require.NoError(t, err)
	require.NoError(t, child.Start())
	t.Cleanup(func() {
		_ = child.Process.Kill()
		_ = child.Wait()
	})
	var line struct{ URLs []string }
	for lines := bufio.NewScanner(logs); len(line.URLs) == 0; {
		require.True(t, lines.Scan(), "the server has ended")
		require.NoError(t, json.Unmarshal(lines.Bytes(), &line), lines.Text())
	}
	go func() { _, _ = io.Copy(io.Discard, logs) }()
	return line.URLs[0], func() (kB int) {
		status, err := os.ReadFile(fmt.Sprintf("/proc/%d/status", child.Process.Pid))
		require.NoError(t, err)
		_, rest, _ := strings.Cut(string(status), "VmHWM:")
		_, err = fmt.Sscan(rest, &kB)
		require.NoError(t, err)
		return kB << 10
	}
}
