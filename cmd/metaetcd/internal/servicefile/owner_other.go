//go:build !unix

package servicefile

import "io/fs"

func copyOwner(string, fs.FileInfo) error { return nil }
