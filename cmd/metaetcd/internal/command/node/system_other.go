//go:build !linux

package node

import (
	"os"
	"syscall"
)

// Elsewhere than on Linux, children outlive a node that is killed, and every empty
// directory counts as a disk that is not mounted.

func childAttributes() *syscall.SysProcAttr { return nil }

func killGroup(child *os.Process) error { return child.Kill() }

func isMountPoint(string) bool { return false }
