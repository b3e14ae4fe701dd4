// Package memlimit finds out how much memory the process may use.
package memlimit

import (
	"math"
	"os"
	"runtime/debug"

	"github.com/KimMachineGun/automemlimit/memlimit"
)

// Apply returns Go's memory limit, if there is one. Unless GOMEMLIMIT is set, it
// first sets that to 90% of the lowest limit of the process's cgroup and its ancestors.
func Apply() (bytes int64, limited bool) {
	bytes, _ = memlimit.Set() // where there is no cgroup, it fails and returns Go's limit
	return bytes, bytes < math.MaxInt64
}

// ApplyAtMost is Apply for a process that knows what it needs. Only GOMEMLIMIT can raise
// the limit beyond most. A cgroup cannot, because its ancestor may span the whole machine.
func ApplyAtMost(most int64) (bytes int64) {
	bytes, _ = Apply()
	if os.Getenv("GOMEMLIMIT") == "" {
		bytes = min(bytes, most)
		debug.SetMemoryLimit(bytes)
	}
	return bytes
}
