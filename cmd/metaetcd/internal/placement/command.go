// Package placement implements `metaetcd placement`, which shows where keys
// live. It reads the members directly, so it needs neither the coordinator nor
// every member, and it writes nothing.
package placement

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

type command struct {
	flags      *connect.Flags
	output     *cli.Output
	depth, top int
}

// Command returns `metaetcd placement`.
func Command() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "placement [KEY]",
		Short: "Show the keys and bytes of each placement rule and member, or where one key lives",
		Long: `Without KEY, read all keys. Show each recorded rule with its members, keys and bytes, the same for the keys that no rule covers,
and the largest prefixes on each member. Bytes are those of the current keys and values, without history.
If a member cannot be read, the others are still shown, and the exit code is 1.

With KEY, show the member and the rule of that key, whether or not it exists. Only one member needs to be available.`,
		Example: `  metaetcd placement --config cluster.yaml
  metaetcd placement /registry/pods/default/web-0 --config cluster.yaml`,
		Args: cobra.MaximumNArgs(1),
	}
	c := &command{flags: connect.AddFlags(cmd.Flags()), output: cli.AddOutputFlag(cmd.Flags())}
	cmd.Flags().IntVar(&c.depth, "depth", 3, "number of separators in a prefix: 3 gives /registry/pods/, and 4 its namespaces")
	cmd.Flags().IntVar(&c.top, "top", 5, "number of prefixes to show for each member")
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return c.run(cmd.Context(), args, cmd.OutOrStdout(), cmd.ErrOrStderr())
	}
	return cmd
}

func (c *command) run(ctx context.Context, args []string, out, side io.Writer) error {
	switch {
	case c.depth < 1:
		return cli.Usagef("--depth must be more than 0")
	case c.top < 0:
		return cli.Usagef("--top must not be negative")
	case len(args) == 1 && args[0] < format.FirstUserKey:
		return cli.Usagef("KEY must not be empty or begin with a zero byte")
	}
	clusters, err := c.flags.Dial(ctx, zap.NewNop())
	if err != nil {
		return err
	}
	defer func() { _ = clusters.Close() }()
	recorded, err := survey.Topology(ctx, clusters)
	if err != nil {
		return err
	}
	// With swapped endpoints, all keys would look like strays.
	if _, err := survey.Verify(ctx, clusters, recorded); err != nil {
		return err
	}
	ring, err := topology.RingOf(recorded)
	if err != nil {
		return err
	}
	if len(args) == 1 {
		l := locate(ring, args[0])
		l.Endpoints = clusters.Endpoints(l.Member)
		return c.output.Print(out, l, l.table())
	}
	report, unread := c.count(ctx, clusters, ring, recorded.Separator, side)
	if err := requireSameLayout(ctx, clusters, recorded); err != nil {
		return err
	}
	return errors.Join(c.output.Print(out, report, report.tables()...), unread)
}

// requireSameLayout fails if keys have changed owners since the topology was
// read, because they may then have been counted twice or not at all.
func requireSameLayout(ctx context.Context, clusters *connect.Clusters, before format.TopologyRecord) error {
	now, err := clusters.Topology(ctx)
	if err != nil {
		return err
	}
	now.Member = before.Member
	if !bytes.Equal(now.Encode(), before.Encode()) {
		return errors.New("the topology changed while the keys were counted: run the command again")
	}
	return nil
}

// Location is the output of `metaetcd placement KEY`.
type Location struct {
	Key       format.QuotedKey `json:"key"`
	Member    string           `json:"member"`
	Endpoints []string         `json:"endpoints"` // as configured
	Slot      int              `json:"slot"`
	Rule      *Rule            `json:"rule"` // nil if no rule covers the key
}

func locate(ring *keyspace.Ring, key string) Location {
	k := []byte(key)
	l := Location{Key: format.QuotedKey(key), Member: ring.Names()[ring.MemberOf(k)], Slot: ring.Slot(k)}
	if i := ring.RuleOf(k); i != keyspace.NoRule {
		l.Rule = new(describe(ring, ring.Rules()[i]))
	}
	return l
}

func (l Location) table() cli.Table {
	rule := noRule
	if l.Rule != nil {
		rule = l.Rule.name()
	}
	return cli.Table{
		Header: []string{"MEMBER", "KEY", "RULE", "SLOT", "ENDPOINTS"},
		Rows:   [][]string{{l.Member, strconv.Quote(string(l.Key)), rule, fmt.Sprint(l.Slot), strings.Join(l.Endpoints, " ")}},
	}
}
