// Package memlimit finds out how much memory the process may use.
package memlimit

import (
	"io/fs"
	"math"
	"os"
	"path"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
)

// unlimited is the least value that means no limit. cgroup v1 has no word for that.
const unlimited = 1 << 60

// Apply returns Go's memory limit, if there is one. Unless GOMEMLIMIT is set, it
// first sets that to 90% of the limit of the process's cgroup.
func Apply() (bytes int64, limited bool) {
	if limit := ofCgroup(os.DirFS("/")); limit < unlimited && os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(limit - limit/10)
	}
	bytes = debug.SetMemoryLimit(-1) // only reads it
	return bytes, bytes < unlimited
}

// ofCgroup returns the lowest limit of the process's cgroup and of its ancestors.
// A container may see its own group as the root, so missing groups are skipped.
func ofCgroup(root fs.FS) int64 {
	lowest := int64(math.MaxInt64)
	groups, _ := fs.ReadFile(root, "proc/self/cgroup") // only Linux has it
	for line := range strings.Lines(string(groups)) {
		fields := strings.SplitN(strings.TrimSpace(line), ":", 3) // ID, controllers, group
		var mount, file string
		switch {
		case len(fields) < 3:
			continue
		case fields[1] == "":
			mount, file = "sys/fs/cgroup", "memory.max"
		case slices.Contains(strings.Split(fields[1], ","), "memory"):
			mount, file = "sys/fs/cgroup/memory", "memory.limit_in_bytes"
		default:
			continue
		}
		for dir := path.Join(mount, fields[2]); strings.HasPrefix(dir, mount); dir = path.Dir(dir) {
			text, _ := fs.ReadFile(root, path.Join(dir, file))
			if limit, err := strconv.ParseInt(strings.TrimSpace(string(text)), 10, 64); err == nil && limit > 0 {
				lowest = min(lowest, limit)
			}
		}
	}
	return lowest
}
