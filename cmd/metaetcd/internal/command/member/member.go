// Package member implements `metaetcd member`, which lists and replaces members, and
// frees their space. A member is a whole etcd cluster that holds some of the keys.
// The subcommands add, update and remove are in package reshard.
package member

import (
	"context"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
)

// Command returns `metaetcd member` and its subcommands. Those that commit through a
// mover are passed in.
func Command(moves ...*cobra.Command) *cobra.Command {
	cmd := &cobra.Command{Use: "member", Short: "List, add, update, replace and remove members, or free space"}
	cmd.AddCommand(listCommand())
	cmd.AddCommand(moves...)
	cmd.AddCommand(replaceCommand(), reclaimCommand())
	return cmd
}

func listCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "list",
		Short: "List the members: number, name, slots, endpoints",
		Long: `List the members of the current layout with their endpoints. "metaetcd reshard
status" also shows joining and retired ones.

The exit code is 1 if an endpoint belongs to another cluster than the
configuration says. Only one member needs to be available; the endpoints that
cannot be verified get a warning.`,
		Args: cobra.NoArgs,
	}
	flags, output := connect.AddFlags(cmd.Flags()), cli.AddOutputFlag(cmd.Flags())
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		return list(cmd.Context(), flags, output, cmd.OutOrStdout(), cmd.ErrOrStderr())
	}
	return cmd
}

// Member is a row of `metaetcd member list`.
type Member struct {
	Number    int      `json:"number"`
	Name      string   `json:"name"`
	Slots     int      `json:"slots"`
	Endpoints []string `json:"endpoints"`
}

func list(ctx context.Context, flags *connect.Flags, output *cli.Output, w, side io.Writer) error {
	clusters, err := flags.Dial(ctx, zap.NewNop())
	if err != nil {
		return err
	}
	defer func() { _ = clusters.Close() }()
	recorded, err := survey.Topology(ctx, clusters)
	if err != nil {
		return err
	}
	unverified, err := survey.Verify(ctx, clusters, recorded)
	if err != nil {
		return err
	}
	for _, s := range unverified {
		fmt.Fprintf(side, "warning: %s: %s was not verified: %v\n", s.Cluster, s.Endpoint, s.Err)
	}
	slots, err := connect.Slots(recorded)
	if err != nil {
		return err
	}
	var all []Member
	t := cli.Table{Header: []string{"NUMBER", "NAME", "SLOTS", "ENDPOINTS"}}
	for _, r := range recorded.Members {
		m := Member{Number: r.Number, Name: r.Name, Slots: slots[r.Name], Endpoints: clusters.Endpoints(r.Name)}
		all = append(all, m)
		t.Rows = append(t.Rows,
			[]string{strconv.Itoa(m.Number), m.Name, strconv.Itoa(m.Slots), strings.Join(m.Endpoints, " ")})
	}
	return output.Print(w, all, t)
}
