package node

import (
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// childAttributes make a child die with the node. Its own process group keeps a
// terminal's signals away, so that the node can stop its children in order.
func childAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
}

// killGroup kills a child, and the processes that it has started.
func killGroup(child *os.Process) error { return syscall.Kill(-child.Pid, syscall.SIGKILL) }

func isMountPoint(dir string) bool {
	var x unix.Statx_t
	if unix.Statx(unix.AT_FDCWD, dir, 0, 0, &x) == nil && x.Attributes&unix.STATX_ATTR_MOUNT_ROOT != 0 {
		return true
	}
	// Before Linux 5.8, only the device tells.
	var own, parent unix.Stat_t
	return unix.Stat(dir, &own) == nil && unix.Stat(dir+"/..", &parent) == nil && own.Dev != parent.Dev
}
