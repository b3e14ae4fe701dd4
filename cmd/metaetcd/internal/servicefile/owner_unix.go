//go:build unix

package servicefile

import (
	"io/fs"
	"os"
	"syscall"
)

// copyOwner gives a file the owner and the group of another. A user other than
// root can only change the group, to one of their own.
func copyOwner(path string, from fs.FileInfo) error {
	owner, ok := from.Sys().(*syscall.Stat_t)
	if !ok {
		return nil
	}
	if os.Geteuid() != 0 {
		_ = os.Lchown(path, -1, int(owner.Gid))
		return nil
	}
	return os.Lchown(path, int(owner.Uid), int(owner.Gid))
}
