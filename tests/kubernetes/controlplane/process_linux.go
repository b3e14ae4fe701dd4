package controlplane

import "syscall"

// endWithParent keeps a process from outliving a test that is killed.
func endWithParent() *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
}
