package main

import (
	"bufio"
	"io"
	"os"
	"os/exec"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// asProgram is the environment variable that makes the test binary run main.
const asProgram = "METAETCD_ELECTION"

func TestMain(m *testing.M) {
	if os.Getenv(asProgram) != "" {
		go func() { // exit with the parent
			_, _ = io.Copy(io.Discard, os.Stdin)
			os.Exit(1)
		}()
		main()
		os.Exit(0)
	}
	os.Exit(m.Run())
}

const waitTimeout = 2 * time.Minute

// process is a running program, and the lines that it prints.
type process struct {
	*exec.Cmd
	lines chan string
}

func launch(t *testing.T, cluster *metaetcdtest.Cluster, name string) *process {
	t.Helper()
	args := []string{"--config", cluster.ConfigFile(t), "--name", name}
	p := &process{Cmd: exec.Command(os.Args[0], args...), lines: make(chan string, 16)}
	p.Env = append(os.Environ(), asProgram+"=1")
	p.Stderr = os.Stderr
	_, err := p.StdinPipe()
	require.NoError(t, err)
	out, err := p.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, p.Start())
	read := make(chan struct{})
	go func() {
		defer close(read)
		for lines := bufio.NewScanner(out); lines.Scan(); {
			p.lines <- lines.Text()
		}
	}()
	t.Cleanup(func() {
		_ = p.Process.Kill()
		<-read
		_ = p.Wait()
	})
	return p
}

// expectLine waits for the next line and compares it.
func (p *process) expectLine(t *testing.T, line string) {
	t.Helper()
	select {
	case got := <-p.lines:
		require.Equal(t, line, got)
	case <-time.After(waitTimeout):
		require.FailNow(t, "no output", "want %q", line)
	}
}

// When the leader is killed, the other process takes over.
func TestLeaderKilled(t *testing.T) {
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	one := launch(t, cluster, "one")
	one.expectLine(t, "one campaigns")
	one.expectLine(t, "one leads")
	two := launch(t, cluster, "two")
	two.expectLine(t, "two campaigns")
	require.NoError(t, one.Process.Kill())
	two.expectLine(t, "two leads")

	// A leader that shuts down cleanly resigns at once.
	three := launch(t, cluster, "three")
	three.expectLine(t, "three campaigns")
	require.NoError(t, two.Process.Signal(os.Interrupt))
	two.expectLine(t, "two does not lead any more")
	three.expectLine(t, "three leads")
}

func TestBadArguments(t *testing.T) {
	require.ErrorContains(t, run(t.Context(), nil, io.Discard), "--name")
	require.ErrorIs(t, run(t.Context(), []string{"--name", "one", "--config", os.DevNull}, io.Discard), metaetcd.ErrConfig)
}
