//go:build !unix

package cli

import "io/fs"

// CopyOwner does nothing on this system.
func CopyOwner(string, fs.FileInfo) error { return nil }
