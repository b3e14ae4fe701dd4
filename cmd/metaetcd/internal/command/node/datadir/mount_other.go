//go:build !linux

package datadir

// Elsewhere than on Linux, every empty directory counts as a disk that is not mounted.

func isMountPoint(string) bool { return false }
