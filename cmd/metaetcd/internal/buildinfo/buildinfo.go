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

// develVersion is the go command's version of a module built from a directory.
const develVersion = "(devel)"

// Version returns the version of this binary: that of its release, the module
// version that `go install` resolved, or the commit of the checkout.
func Version() string {
	if version != "" {
		return version
	}
	info, ok := debug.ReadBuildInfo()
	if !ok {
		return develVersion
	}
	return versionOf(info)
}

func versionOf(info *debug.BuildInfo) string {
	if v := info.Main.Version; v != "" && v != develVersion {
		return v
	}
	var commit, dirty string
	for _, s := range info.Settings {
		switch {
		case s.Key == "vcs.revision":
			commit = s.Value
		case s.Key == "vcs.modified" && s.Value == "true":
			dirty = ".dirty"
		}
	}
	if commit == "" {
		return develVersion
	}
	return fmt.Sprintf("devel+%.12s%s", commit, dirty)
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
