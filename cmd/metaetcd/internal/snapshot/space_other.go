//go:build !linux && !darwin && !freebsd

package snapshot

import (
	"math"
	"os"
)

// freeBytes returns the highest number, because the free space is unknown.
func freeBytes(*os.File) uint64 { return math.MaxUint64 }
