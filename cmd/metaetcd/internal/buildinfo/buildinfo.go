// Package buildinfo reports the version of this binary, and implements
// `metaetcd version`.
package buildinfo

import (
	"fmt"
	"runtime"
	"runtime/debug"

	"github.com/spf13/cobra"

	etcdversion "go.etcd.io/etcd/api/v3/version"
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

// Command returns `metaetcd version`.
func Command() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the versions of metaetcd, and of the etcd and Go that it was built with",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := fmt.Fprintf(cmd.OutOrStdout(), "metaetcd version %s\netcd version %s\ngo version %s %s/%s\n",
				Version(), etcdversion.Version, runtime.Version(), runtime.GOOS, runtime.GOARCH)
			return err
		},
	}
}
