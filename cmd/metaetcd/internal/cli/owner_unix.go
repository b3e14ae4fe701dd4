//go:build unix

package cli

import (
	"io/fs"
	"os"
	"syscall"
)

// CopyOwner gives a file that root has created to the owner of another, who runs
// the servers. It does nothing for other users.
func CopyOwner(path string, from fs.FileInfo) error {
	owner, ok := from.Sys().(*syscall.Stat_t)
	if !ok || os.Geteuid() != 0 {
		return nil
	}
	return os.Lchown(path, int(owner.Uid), int(owner.Gid))
}
