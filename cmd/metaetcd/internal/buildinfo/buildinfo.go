// Package buildinfo reports the version of this binary.
package buildinfo

import (
	"runtime/debug"
)

// version is set through the linker by `make dist` and the Dockerfile.
var version string

// Version returns the version of this binary. Unless the linker has set one, it
// is the module's version, which the go command derives from the commit.
func Version() string {
	if version != "" {
		return version
	}
	info, ok := debug.ReadBuildInfo()
	if !ok || info.Main.Version == "" {
		return "(devel)"
	}
	return info.Main.Version
}
