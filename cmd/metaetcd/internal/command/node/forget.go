package node

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

func forgetCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "forget HOST",
		Short: "Remove the servers of a host that is gone, or has another address",
		Long: `Remove a host's servers from all clusters in the configuration file, so that
others can join in their place. Every cluster must keep its quorum. A host that
returns at the same address needs no command.`,
		Example:           "  metaetcd node forget 192.0.2.3 --config metaetcd.yaml",
		Args:              cobra.ExactArgs(1),
		ValidArgsFunction: cobra.NoFileCompletions,
	}
	f := siteFlags{confirm: cli.AddYesFlag(cmd)}
	f.addConfig(cmd.Flags())
	cmd.RunE = onSite(f.readFile, (*site).forget)
	return cmd
}

// forget removes what it can, and returns the reasons for the rest.
func (s *site) forget(cmd *cobra.Command, args []string) error {
	host := normalHost(args[0])
	isOnHost := func(m rules.RaftMember) bool {
		return slices.ContainsFunc(m.PeerURLs, func(text string) bool {
			u, err := url.Parse(text)
			return err == nil && normalHost(u.Hostname()) == host
		})
	}
	seen := make([]rules.Answers, len(s.clusters))
	_ = syncutil.FanOutAll(len(seen), func(i int) error {
		seen[i] = s.clusters[i].probe(cmd.Context(), -1)
		return nil
	})
	var (
		names    []string
		removals []func() error
		errs     []error
	)
	for i, c := range s.clusters {
		quorums := seen[i].Quorums().Where(func(a rules.Answer) bool { return a.Host != host })
		if len(quorums) == 0 {
			errs = append(errs, fmt.Errorf("%s has no quorum on other hosts", c.name))
			continue
		}
		q := quorums[0]
		switch leaving, listed := q.Members.Find(isOnHost); {
		case quorums.Split():
			errs = append(errs, fmt.Errorf("%s has several quorums, on %s: see `metaetcd node status`", c.name, quorums))
		case !listed:
		case !seen[i].CanSpare(q, leaving):
			errs = append(errs, fmt.Errorf("%s would lose its quorum", c.name))
		default:
			names = append(names, c.name)
			removals = append(removals, func() error { return c.removeMember(cmd.Context(), quorums, leaving.ID) })
		}
	}
	if len(names) == 0 {
		return errors.Join(append(errs, fmt.Errorf("no server on %s was removed, and no other cluster has one", host))...)
	}
	fmt.Fprintf(cmd.ErrOrStderr(), "%s leaves %s, which have one copy fewer until another joins. Its data cannot be used again.\n",
		host, strings.Join(names, ", "))
	if err := s.confirm.Ask(cmd.Context(), "Forget "+host+"?"); err != nil {
		return err
	}
	for i, remove := range removals {
		if err := remove(); err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", names[i], err))
		} else {
			fmt.Fprintf(cmd.OutOrStdout(), "Removed %s from %s.\n", host, names[i])
		}
	}
	return errors.Join(errs...)
}

// removeMember waits out the seconds for which etcd distrusts a new connection.
func (c *cluster) removeMember(ctx context.Context, quorums rules.Answers, id uint64) error {
	via := quorums[0]
	ctx, cancel := context.WithTimeout(ctx, changeTimeout)
	defer cancel()
	for {
		err := c.requestRemoval(ctx, via, quorums, id)
		if !errors.Is(err, rpctypes.ErrUnhealthy) || syncutil.Pause(ctx, interval) != nil {
			return connect.TimedOut("removing the server through "+via.Host, connect.FixedTimeoutAdvice, err)
		}
	}
}
