//go:build !linux

package node

import "syscall"

// Elsewhere than on Linux, children outlive a node that is killed, and every empty
// directory counts as a disk that is not mounted.

func childAttributes() *syscall.SysProcAttr { return nil }

func isMountPoint(string) bool { return false }
