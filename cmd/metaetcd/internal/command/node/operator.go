package node

import (
	"github.com/spf13/cobra"
)

// This file has what the subcommands share. They do what a node must not decide by itself.

// runE is the work of a cobra command.
type runE = func(*cobra.Command, []string) error

// offline returns a RunE that opens a site, and calls do.
func offline(open func() (*site, error), do func(*site, *cobra.Command, []string) error) runE {
	return func(cmd *cobra.Command, args []string) error {
		s, err := open()
		if err != nil {
			return err
		}
		return do(s, cmd, args)
	}
}

// onSite is offline for a command that needs the clients of the clusters.
func onSite(open func() (*site, error), do func(*site, *cobra.Command, []string) error) runE {
	return offline(open, func(s *site, cmd *cobra.Command, args []string) error {
		for _, c := range s.clusters {
			c.probeTimeout = changeTimeout // a command asks once, on new connections
		}
		defer s.disconnect()
		if err := s.connect(cmd.Context()); err != nil {
			return err
		}
		return do(s, cmd, args)
	})
}
