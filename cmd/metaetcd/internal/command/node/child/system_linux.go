package child

import (
	"os"
	"syscall"
)

// childAttributes make a child die with the node. Its own process group keeps a
// terminal's signals away, so that the node can stop its children in order.
func childAttributes() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL, Setpgid: true}
}

// killGroup kills a child, and the processes that it has started.
func killGroup(child *os.Process) error { return syscall.Kill(-child.Pid, syscall.SIGKILL) }
