//go:build !linux && !darwin && !freebsd

package space

import (
	"math"
	"os"
)

// OnDisk returns the highest number, because the free space is unknown.
func OnDisk(*os.File) uint64 { return math.MaxUint64 }
