package reshard

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/roster"
	"github.com/metaetcd/metaetcd/internal/cluster/configfile"
)

// UpdateCommand returns `metaetcd member update`.
func UpdateCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "update NAME=URL[,URL…]...",
		Short: "Record new endpoints for members",
		Long: `Record new endpoints for members. A majority of a member's URLs must respond,
and none may lead to another etcd. The old endpoints need not work, but name all
members whose endpoints are dead in one command.

Running processes that do not list the member in their configuration connect to
the new URLs. Callers notice one short pause.`,
		Example:           "  metaetcd member update cedar=http://10.0.0.9:2379 --config metaetcd.yaml",
		Args:              cobra.MinimumNArgs(1),
		ValidArgsFunction: cobra.NoFileCompletions,
	}
	c := newCommand(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		var given []configfile.Member
		for _, arg := range args {
			m, err := connect.ParseMember(arg)
			if err != nil {
				return err
			}
			if len(m.Endpoints) == 0 {
				return cli.Usagef("%s has no endpoints; usage: metaetcd member update NAME=URL[,URL…]", m.Name)
			}
			given = append(given, m)
		}
		var members []metaetcd.Member
		c.beforeOpen = func(ctx context.Context, s *session) (err error) {
			members, err = s.clusters.Readdress(ctx, given)
			return err
		}
		return c.run(cmd.Context(), func(ctx context.Context, s *session) error { return s.update(ctx, members) })
	}
	return cmd
}

func (s *session) update(ctx context.Context, members []metaetcd.Member) error {
	if err := s.meta.UpdateMembers(ctx, members...); err != nil {
		return advise(err)
	}
	after, err := s.topology(ctx)
	if err != nil {
		return fmt.Errorf("the update has ended, but its result cannot be read: %w", err)
	}
	report := roster.Describe(after, nil)
	if err := s.output.Print(s.out, report, report.MemberTable()); err != nil {
		return err
	}
	outcome := "The endpoints are recorded."
	if after.Version == 1 {
		outcome = "The endpoints are right. Nothing was written: a meta cluster records endpoints only from its first move on."
	}
	advice := connect.AlreadyConfigured
	for _, m := range members {
		if lacks, hasOthers := s.clusters.CompareEndpoints(m.Name, m.Client.Endpoints()); lacks || hasOthers {
			advice = "If a configuration file lists the member, change it there too, and restart its processes."
		}
	}
	fmt.Fprintln(s.side, outcome, advice)
	return nil
}
