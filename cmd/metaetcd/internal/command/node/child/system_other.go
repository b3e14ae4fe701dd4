//go:build !linux

package child

import (
	"os"
	"syscall"
)

// Elsewhere than on Linux, children outlive a node that is killed.

func childAttributes() *syscall.SysProcAttr { return nil }

func killGroup(child *os.Process) error { return child.Kill() }
