//go:build linux || darwin || freebsd

package space

import (
	"math"
	"os"
	"syscall"
)

// OnDisk returns the space that is left on the file system of f, or the
// highest number if that is unknown.
func OnDisk(f *os.File) uint64 {
	var stat syscall.Statfs_t
	if syscall.Fstatfs(int(f.Fd()), &stat) != nil || stat.Blocks == 0 {
		return math.MaxUint64
	}
	return uint64(stat.Bavail) * uint64(stat.Bsize) //nolint:unconvert // the types differ between systems
}
