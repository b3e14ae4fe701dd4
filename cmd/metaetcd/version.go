package main

import (
	"fmt"
	"runtime"

	"github.com/spf13/cobra"
	etcdversion "go.etcd.io/etcd/api/v3/version"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/buildinfo"
	"github.com/metaetcd/metaetcd/internal/cluster/registry"
)

// Operators choose a package by the release that `metaetcd status` shows, so that
// must be the command's version, and not the library's pin in go.mod.
func init() { registry.Release = buildinfo.Version() }

// versionCommand returns `metaetcd version`.
func versionCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "version",
		Short: "Print the versions of metaetcd, and of its etcd and Go",
		Args:  cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			_, err := fmt.Fprintf(cmd.OutOrStdout(), "metaetcd version %s\netcd version %s\ngo version %s %s/%s\n",
				buildinfo.Version(), etcdversion.Version, runtime.Version(), runtime.GOOS, runtime.GOARCH)
			return err
		},
	}
}
