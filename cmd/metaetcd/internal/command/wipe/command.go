// Package wipe implements `metaetcd wipe`, which deletes a meta cluster from its etcd
// clusters, so that they can be used for another import or another meta cluster.
package wipe

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"

	"github.com/spf13/cobra"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
)

// Command returns `metaetcd wipe`.
func Command() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "wipe",
		Short: "Delete a meta cluster or an unfinished import, with all its keys",
		Long: `Delete all keys, leases and users of a meta cluster or of an unfinished import.
The coordinator and the members keep running, and are empty afterwards, as
"metaetcd import" requires. Use it after a rehearsal of a migration.

It refuses while any process uses the meta cluster, such as "metaetcd serve" or
"metaetcd backup run". It also refuses if a configured etcd holds other data.
A running import fails. If wipe is interrupted, run it again.`,
		Example: "  metaetcd wipe --config metaetcd.yaml",
		Args:    cobra.NoArgs,
	}
	flags := connect.AddFlags(cmd.Flags())
	confirmation := cli.AddYesFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		clusters, err := flags.Dial(cmd.Context(), zap.NewNop())
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, clusters.Close()) }()
		return run(cmd.Context(), clusters, confirmation, cmd.OutOrStdout())
	}
	return cmd
}

func run(ctx context.Context, clusters *connect.Clusters, confirmation *cli.Confirmation, out io.Writer) error {
	s, err := inspect(ctx, clusters)
	if err != nil {
		return err
	}
	if s.id == 0 {
		fmt.Fprintln(out, "The clusters hold no meta cluster.")
		return nil
	}
	if err := s.checkUnused(ctx, clusters); err != nil {
		return err
	}
	question := fmt.Sprintf("Delete the meta cluster %x from %s, with its %d keys?", s.id, strings.Join(s.names(), ", "), s.keys())
	if err := confirmation.Ask(ctx, question); err != nil {
		return err
	}
	if err := checkNoProcess(ctx, clusters); err != nil { // The question may have waited long.
		return err
	}
	if err := s.wipe(ctx, out); err != nil {
		return fmt.Errorf("%w; run the command again to finish", err)
	}
	fmt.Fprintln(out, "The coordinator and the members are empty.")
	return nil
}
