//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	measure "github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/served"
)

// hungPrefix is on the second member, and all other keys are on the first.
const hungPrefix = "/hung/"

// configFile has the shipped reserve, and compacts soon enough to do so during a run.
const configFile = `
auto-compaction-retention: 3s
coordinator: {endpoints: ["http://%s"]}
members:
  - {name: ash, endpoints: ["http://%s"]}
  - {name: birch, endpoints: ["http://%s"]}
placement:
  - {prefix: /, members: [ash]}
  - {prefix: ` + hungPrefix + `, members: [birch]}
`

// site is the servers of one side. The caller must call stop, also after an error.
type site struct {
	options
	endpoint string
	etcds    []*rig.Server // the members, or the plain etcd
	serve    *os.Process   // nil with a plain etcd
	cleanup  []func() error
}

func (s *site) startEtcd(cfg rig.ServerConfig) (*rig.Server, error) {
	if cfg.Name != "coordinator" {
		cfg.CommitDelay = s.commit
	}
	return rig.Process(cfg)
}

func (s *site) startPlain(context.Context) error {
	s.layout.Start = s.startEtcd
	cluster, err := s.layout.Plain()
	if err != nil {
		return err
	}
	s.cleanup = append(s.cleanup, cluster.Stop)
	s.etcds = []*rig.Server{cluster.Lessor()}
	s.endpoint = s.etcds[0].Endpoint
	return nil
}

func (s *site) startServe(ctx context.Context) error {
	s.layout.Start = s.startEtcd
	cluster, err := s.layout.Meta(2)
	if err != nil {
		return err
	}
	s.cleanup = append(s.cleanup, cluster.Stop)
	s.etcds = []*rig.Server{cluster.Member(0), cluster.Member(1)}
	dir, err := os.MkdirTemp("", "metaetcd-overload-")
	if err != nil {
		return err
	}
	s.cleanup = append(s.cleanup, func() error { return os.RemoveAll(dir) })
	file := filepath.Join(dir, "metaetcd.yaml")
	text := fmt.Appendf(nil, configFile, cluster.Coordinator, s.etcds[0].Endpoint, s.etcds[1].Endpoint)
	if err := os.WriteFile(file, text, 0o600); err != nil {
		return err
	}
	args := []string{s.binary, "serve", "--config=" + file, "--listen-client-urls=http://127.0.0.1:0"}
	if s.layout.MaxTxnOps > 0 {
		args = append(args, fmt.Sprint("--member-max-txn-ops=", s.layout.MaxTxnOps))
	}
	if s.memory > 0 {
		group, err := s.memoryGroup()
		if err != nil {
			return fmt.Errorf("cannot limit the memory; run as root, or with -memory 0: %w", err)
		}
		args = append([]string{"sh", "-c", `echo $$ >"$0/cgroup.procs" && exec "$@"`, group}, args...)
	}
	cmd := exec.CommandContext(ctx, args[0], args[1:]...)
	server, err := served.StartCommand(cmd)
	if err != nil {
		return err
	}
	s.cleanup = append(s.cleanup, server.Stop) // it fails if the kernel has killed the server
	s.endpoint, s.serve = server.URL, cmd.Process
	return nil
}

// memoryGroup makes a cgroup with the memory limit. With cgroup v1 that is below
// this process's own, whose limit thus still holds.
func (s *site) memoryGroup() (dir string, err error) {
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil {
		return "", err
	}
	parent, file := "/sys/fs/cgroup", "memory.max"
	for line := range strings.Lines(string(own)) {
		if _, group, isV1 := strings.Cut(strings.TrimSpace(line), ":memory:"); isV1 {
			parent, file = filepath.Join(parent, "memory", group), "memory.limit_in_bytes"
		}
	}
	if dir, err = os.MkdirTemp(parent, "metaetcd-overload-"); err != nil {
		return "", err
	}
	s.cleanup = append(s.cleanup, func() error { return os.Remove(dir) })
	return dir, os.WriteFile(filepath.Join(dir, file), fmt.Append(nil, s.memory*mib), 0)
}

func (s *site) peakMemory() (etcds, serve int64, err error) {
	for _, etcd := range s.etcds {
		peak, err := peakOf(etcd.PID)
		if err != nil {
			return 0, 0, err
		}
		etcds += peak
	}
	if s.serve != nil {
		serve, err = peakOf(s.serve.Pid)
	}
	return etcds, serve, err
}

// peakOf returns the most bytes that a process has had resident.
func peakOf(pid int) (int64, error) {
	memory, err := measure.ProcessMemory(pid)
	return memory.Peak, err
}

func (s *site) stop() error {
	var errs []error
	for _, f := range slices.Backward(s.cleanup) {
		errs = append(errs, f())
	}
	return errors.Join(errs...)
}
