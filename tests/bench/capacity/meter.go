//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/load"
)

const (
	commandInterval = 100 * time.Millisecond // between samples of a command
	serverInterval  = time.Second            // between samples of the servers
	blockBytes      = 512                    // of stat(2)
)

// result is what one operation has cost. Sizes are in bytes.
type result struct {
	Name string
	Wall time.Duration

	// Of the command. Without one, CPU is that of this process.
	CPU    time.Duration
	Memory int64 // the peak, besides mapped files
	Temp   int64 // the peak of its temporary files

	ServerCPU    time.Duration // of all servers
	ServerMemory int64         // the highest peak of any, besides mapped files
	HeapGrowth   int64         // the highest rise of any's live heap, with its index
	Read         int64         // what all have sent
	Disk         int64         // their directories at the end

	LongestPut  time.Duration
	Compactions int

	MemberBytes int64   // the keys and values of the replaced member
	ListCost    float64 // the most bytes read for a paged list during the move, × those before
}

// measured runs an operation, and records its cost. The servers must not change
// meanwhile.
func (s *site) measured(ctx context.Context, name string, operation func(context.Context, *result) error) error {
	r, lowest := &result{Name: name}, map[string]int64{}
	sample := func(context.Context) error { return s.sampleServers(r, lowest) }
	before, err := s.totals()
	if err := errors.Join(err, sample(ctx)); err != nil {
		return err
	}
	begun := time.Now()
	if err := beside(ctx, serverInterval, sample, func(ctx context.Context) error { return operation(ctx, r) }); err != nil {
		return err
	}
	r.Wall = time.Since(begun)
	after, err := s.totals()
	if err := errors.Join(err, sample(ctx)); err != nil {
		return err
	}
	if r.CPU == 0 {
		r.CPU = after.ownCPU - before.ownCPU
	}
	r.ServerCPU = after.serverCPU - before.serverCPU
	r.Read += after.sent - before.sent
	s.record(r)
	return nil
}

// record replaces the result of an earlier attempt, if there is one.
func (s *site) record(r *result) {
	for _, server := range s.servers() {
		r.Disk += diskUsage(server.Dir)
	}
	s.Results = append(slices.DeleteFunc(s.Results, func(old *result) bool { return old.Name == r.Name }), r)
}

// totals are counters since the processes have started.
type totals struct {
	ownCPU, serverCPU time.Duration
	sent              int64
}

func (s *site) totals() (t totals, err error) {
	for _, server := range s.running {
		cpu, err := load.ProcessTime(server.PID)
		if err != nil {
			return t, err
		}
		sent, err := server.Metric("etcd_network_client_grpc_sent_bytes_total")
		if err != nil {
			return t, err
		}
		t.serverCPU += cpu
		t.sent += int64(sent)
	}
	t.ownCPU, err = load.ProcessTime(0)
	return t, err
}

// sampleServers raises the peaks of r. lowest has each server's smallest heap so
// far, so that what an earlier operation has left there hides no growth.
func (s *site) sampleServers(r *result, lowest map[string]int64) error {
	for name, server := range s.running {
		goal, err := server.Metric("go_memstats_next_gc_bytes")
		if err != nil {
			return err
		}
		live := int64(goal / 2) // at GOGC=100
		if lowest[name] == 0 || live < lowest[name] {
			lowest[name] = live
		}
		r.HeapGrowth = max(r.HeapGrowth, live-lowest[name])
		r.ServerMemory = max(r.ServerMemory, anonymousMemory(server.PID))
	}
	return s.checkMachine(0)
}

// checkMachine fails before the benchmark exhausts the memory or the disk.
func (s *site) checkMachine(commandMemory int64) error {
	memory := commandMemory + anonymousMemory(os.Getpid())
	for _, server := range s.running {
		memory += anonymousMemory(server.PID)
	}
	if gb(memory) > s.maxMemory {
		return fmt.Errorf("the processes take %.1f GB, which exceeds -max-memory", gb(memory))
	}
	var disk syscall.Statfs_t
	if err := syscall.Statfs(s.stateDir, &disk); err != nil {
		return err
	}
	if free := float64(disk.Bavail) * float64(disk.Bsize) / 1e9; free < s.spareDisk {
		return fmt.Errorf("the disk has %.1f GB left, which is below -spare-disk", free)
	}
	return nil
}

// command runs metaetcd against the meta cluster, and notes its cost in r. When
// stop is closed, the command gets SIGTERM.
func (s *site) command(ctx context.Context, r *result, stop <-chan struct{}, args ...string) error {
	config, err := s.writeConfig()
	if err != nil {
		return err
	}
	cmd := exec.Command(s.binary, append(args, "--config", config)...)
	cmd.Env = append(os.Environ(), "TMPDIR="+s.path("temp"))
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stdout
	if err := cmd.Start(); err != nil {
		return err
	}
	sample := func(context.Context) error {
		select {
		case <-stop:
			stop = nil
			_ = cmd.Process.Signal(syscall.SIGTERM) // Wait reports an earlier end.
		default:
		}
		memory := anonymousMemory(cmd.Process.Pid)
		r.Memory = max(r.Memory, memory)
		r.Temp = max(r.Temp, openFiles(cmd.Process.Pid, s.path("temp")))
		return s.checkMachine(memory)
	}
	return beside(ctx, commandInterval, sample, func(ctx context.Context) error {
		defer context.AfterFunc(ctx, func() { _ = cmd.Process.Kill() })()
		if err := cmd.Wait(); err != nil {
			return fmt.Errorf("metaetcd %s: %w", args[0], err)
		}
		r.CPU = cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
		return nil
	})
}

// anonymousMemory returns 0 if the process has ended.
func anonymousMemory(pid int) int64 {
	memory, _ := load.ProcessMemory(pid)
	return memory.Anonymous
}

// openFiles returns the space of the files that a process has open below dir.
// A listing of dir would miss them, because the commands unlink them at once.
func openFiles(pid int, dir string) (bytes int64) {
	descriptors, _ := filepath.Glob(fmt.Sprintf("/proc/%d/fd/*", pid))
	seen := map[string]bool{}
	for _, descriptor := range descriptors {
		if file, _ := os.Readlink(descriptor); strings.HasPrefix(file, dir) && !seen[file] {
			seen[file] = true
			bytes += allocated(descriptor)
		}
	}
	return bytes
}

// diskUsage returns the space of a file or a directory.
func diskUsage(root string) (bytes int64) {
	_ = filepath.WalkDir(root, func(path string, _ fs.DirEntry, _ error) error {
		bytes += allocated(path)
		return nil
	})
	return bytes
}

// allocated returns 0 if the file is gone.
func allocated(path string) int64 {
	var stat syscall.Stat_t
	_ = syscall.Stat(path, &stat)
	return stat.Blocks * blockBytes
}
