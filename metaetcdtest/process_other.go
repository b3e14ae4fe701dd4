//go:build !linux

package metaetcdtest

import "syscall"

// endWithParent does nothing on this platform.
func endWithParent() *syscall.SysProcAttr { return nil }
