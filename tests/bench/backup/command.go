//go:build linux

package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const pollInterval = 50 * time.Millisecond

// command is a running metaetcd.
type command struct {
	cmd  *exec.Cmd
	done chan struct{} // closed once err and the peaks are set
	err  error
	peak int64 // resident bytes
	// unmapped is the most resident bytes that were seen outside of mapped files.
	unmapped int64
}

// start runs a command against a meta cluster.
func (o *options) start(ctx context.Context, on rig.Target, args ...string) (*command, error) {
	if !slices.ContainsFunc(args, func(arg string) bool { return strings.HasPrefix(arg, "--dial-timeout") }) {
		args = append(args, "--dial-timeout=1m")
	}
	return o.launch(ctx, slices.Concat(args, []string{"--temp-dir", o.work}, flagsOf(on))...)
}

// flagsOf returns the flags that name a meta cluster.
func flagsOf(on rig.Target) []string {
	flags := []string{"--coordinator", "http://" + on.Coordinator}
	for _, m := range on.Members {
		flags = append(flags, "--member", m.Name+"=http://"+m.Endpoint)
	}
	return flags
}

// launch runs a command with just these arguments.
func (o *options) launch(ctx context.Context, args ...string) (*command, error) {
	c := &command{cmd: exec.CommandContext(ctx, o.binary, args...), done: make(chan struct{})}
	var log bytes.Buffer
	c.cmd.Stderr = &log
	if err := c.cmd.Start(); err != nil {
		return nil, err
	}
	ended := make(chan error, 1)
	go func() { ended <- c.cmd.Wait() }()
	go func() {
		defer close(c.done)
		for { // the peak of getrusage would include that of this process
			memory, _ := load.ProcessMemory(c.cmd.Process.Pid) // It may have ended.
			c.peak = max(c.peak, memory.Peak)
			c.unmapped = max(c.unmapped, memory.Anonymous)
			select {
			case err := <-ended:
				if err != nil {
					c.err = fmt.Errorf("metaetcd %s: %w: %s", args[0], err, &log)
				}
				return
			case <-time.After(pollInterval):
			}
		}
	}()
	return c, nil
}

func (c *command) wait() error {
	<-c.done
	return c.err
}

func (c *command) stop() error {
	_ = c.cmd.Process.Signal(syscall.SIGTERM) // wait reports an earlier end
	return c.wait()
}

// startBackup starts a new backup, and waits for its first snapshot.
func (o *options) startBackup(ctx context.Context, of rig.Target) (c *command, dir string, err error) {
	if dir, err = os.MkdirTemp(o.work, "backup-"); err != nil {
		return nil, "", err
	}
	if c, err = o.start(ctx, of, "backup", "run", "--to", dir); err != nil {
		return nil, "", err
	}
	for newest(dir, "snapshot") == 0 {
		select {
		case <-c.done:
			return nil, "", errors.Join(errors.New("the backup has ended"), c.err)
		case <-time.After(pollInterval):
		}
	}
	return c, dir, nil
}

// newest returns the highest revision among a backup's files of one kind, or 0.
func newest(dir, kind string) (revision int64) {
	files, _ := filepath.Glob(filepath.Join(dir, "*", "*."+kind))
	for _, name := range files {
		revision = max(revision, revisionOf(name))
	}
	return revision
}

// restorable returns the highest revision among a backup's chains that have a snapshot, or 0.
func restorable(dir string) (revision int64) {
	snapshots, _ := filepath.Glob(filepath.Join(dir, "*", "*.snapshot"))
	for _, snapshot := range snapshots {
		segments, _ := filepath.Glob(filepath.Join(filepath.Dir(snapshot), "*.segment"))
		for _, name := range append(segments, snapshot) {
			revision = max(revision, revisionOf(name))
		}
	}
	return revision
}

func revisionOf(file string) int64 {
	revision, _ := strconv.ParseInt(strings.Split(filepath.Base(file), "-")[2], 10, 64)
	return revision
}
