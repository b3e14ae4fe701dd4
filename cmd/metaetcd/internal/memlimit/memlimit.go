// Package memlimit finds out how much memory the process may use.
package memlimit

import (
	"math"

	"github.com/KimMachineGun/automemlimit/memlimit"
)

// Apply returns Go's memory limit, if there is one. Unless GOMEMLIMIT is set, it
// first sets that to 90% of the lowest limit of the process's cgroup and its ancestors.
func Apply() (bytes int64, limited bool) {
	bytes, _ = memlimit.Set() // where there is no cgroup, it fails and returns Go's limit
	return bytes, bytes < math.MaxInt64
}
