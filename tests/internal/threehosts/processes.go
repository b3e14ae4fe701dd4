package threehosts

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/load"
)

// This file finds the processes of the hosts. It needs Linux.

// Members are the names of the members in the shipped file.
var Members = []string{"ash", "birch", "cedar"}

// Plain stands for the plain etcd among the names of clusters.
const Plain = "plain"

// Servers returns the process IDs of a cluster's servers, in the order of the hosts.
func (h *Hosts) Servers(cluster string) (pids []int, err error) {
	for i, started := range h.running {
		if cluster == Plain {
			pids = append(pids, started.Pid)
		}
		for _, pid := range childrenOf(started.Pid) {
			args, _ := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
			if bytes.Contains(args, []byte(filepath.Join(h.IPs[i], cluster))) {
				pids = append(pids, pid)
			}
		}
	}
	if len(pids) != len(h.IPs) {
		return nil, fmt.Errorf("found %d servers of %s", len(pids), cluster)
	}
	return pids, nil
}

// CPUTime returns the CPU time of all processes on the hosts, and of this one.
func (h *Hosts) CPUTime() (total time.Duration, err error) {
	pids := []int{os.Getpid()}
	for _, started := range h.running {
		pids = append(append(pids, started.Pid), childrenOf(started.Pid)...)
	}
	for _, pid := range pids {
		used, err := load.ProcessTime(pid)
		if err != nil {
			return 0, err
		}
		total += used
	}
	return total, nil
}

func childrenOf(parent int) (pids []int) {
	lists, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", parent))
	for _, list := range lists {
		children, _ := os.ReadFile(list) // The thread may have ended.
		for child := range strings.FieldsSeq(string(children)) {
			if pid, err := strconv.Atoi(child); err == nil {
				pids = append(pids, pid)
			}
		}
	}
	return pids
}
