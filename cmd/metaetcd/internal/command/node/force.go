package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"go.etcd.io/etcd/client/pkg/v3/fileutil"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// maxSocketPath is the longest path of a socket that every system takes.
const maxSocketPath = 103

func forceCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "force NAME",
		Short: "Recover from quorum loss with this host's data",
		Long: `Make this host's server the only one of a cluster that has lost its quorum
permanently, as etcd's --force-new-cluster does. The other hosts then join it.
Run it on the best survivor, which metaetcd node status names, while its node
runs.

A member loses the writes that this server lacks, and is out of service until
you run metaetcd member replace NAME --as-is. The coordinator starts empty
instead. You need this command for the coordinator only while a majority of its
hosts is down.`,
		Example: `  metaetcd node force ash --config metaetcd.yaml --host 192.0.2.1 \
    --data-dir /var/lib/metaetcd`,
		Args:              cobra.ExactArgs(1),
		ValidArgsFunction: cobra.NoFileCompletions,
	}
	f := siteFlags{confirm: cli.AddYesFlag(cmd)}
	f.add(cmd.Flags())
	anyway := cmd.Flags().Bool("anyway", false, "force this server even if another survivor has more")
	cmd.RunE = onSite(f.site, func(s *site, cmd *cobra.Command, args []string) error { return s.orderForce(cmd, args[0], *anyway) })
	return cmd
}

// orderForce leaves an order for the node, and waits until it is carried out. It learns
// about the data from the node, since only that may see the mount that holds it.
func (s *site) orderForce(cmd *cobra.Command, name string, anyway bool) error {
	c, err := s.ownCluster(name)
	if err != nil {
		return err
	}
	d, self := s.diskOf(c), c.indexOf(s.host)
	if socket := d.OwnFile(".sock"); name != rules.CoordinatorName && len(socket) > maxSocketPath {
		return fmt.Errorf("%s is too long for a socket: start the node with a shorter --data-dir, which may be a link", socket)
	}
	positions := c.positions(cmd.Context(), c.probe(cmd.Context(), self))
	if err := checkForce(name, positions, self, anyway); err != nil {
		return err
	}
	if !s.isLocked() {
		return fmt.Errorf("no node runs on %s: give the --data-dir of this host's node", s.dir)
	}
	own := positions[self]
	loss := fmt.Sprintf("The writes to %s that this server lacks are lost, even acknowledged ones.", name)
	next := fmt.Sprintf("`metaetcd member replace --as-is %s=%s`, with all forced members, and the URLs of all hosts that run",
		name, own.Client)
	if name == rules.CoordinatorName {
		loss = "The coordinator starts empty: it forgets the members' revisions, and any resharding under way is aborted."
		next = fmt.Sprintf("`metaetcd member replace` for the forced members, with `--new-coordinator %s`. "+
			"If there are none, run `metaetcd coordinator replace %[1]s`", own.Client)
	}
	fmt.Fprintln(cmd.ErrOrStderr(), loss, "The other servers abandon their data once they reach this one; any that cannot must stay off.")
	if err := s.confirm.Ask(cmd.Context(), fmt.Sprintf("Force %s on %s?", name, s.host)); err != nil {
		return err
	}
	if err := d.Order(rules.Data{ClusterID: own.ClusterID, MemberID: own.MemberID}); err != nil {
		return err
	}
	for i, p := range positions {
		if name == rules.CoordinatorName && i != self && p.ClusterID != 0 {
			fmt.Fprintf(cmd.ErrOrStderr(), "%s has data of the coordinator too. Run the command there as well; this one waits.\n", p.Host)
		}
	}
	ctx, cancel := context.WithTimeout(cmd.Context(), forceTimeout+time.Minute)
	defer cancel()
	for fileutil.Exist(d.OwnFile(".force")) || !c.askServer(ctx, own.Address).Quorum {
		if syncutil.Pause(ctx, quickInterval) != nil {
			return errors.New("the node has not finished yet, and keeps trying: see its log")
		}
	}
	fmt.Fprintf(cmd.OutOrStdout(), "%s has a quorum again. Once all clusters have one, run %s.\n", name, next)
	return nil
}

// checkForce returns the reason not to force the server at positions[self], if there is one.
func checkForce(name string, positions []position, self int, anyway bool) error {
	var servers rules.Answers
	for _, p := range positions {
		servers = append(servers, p.Answer)
	}
	own, quorums, holders := positions[self], servers.Quorums(), servers.In(rules.Held, rules.Running)
	if own.ClusterID != 0 {
		quorums = quorums.Of(own.ClusterID)
	}
	best, unknown := bestSurvivor(positions, own.ClusterID)
	switch {
	case len(quorums) > 0:
		return fmt.Errorf("%s has a quorum, on %s, and needs no force", name, quorums)
	case own.State == rules.Silent:
		return fmt.Errorf("start the node first: there is no answer from %s", servers[self:self+1])
	case name == rules.CoordinatorName && own.ClusterID == 0 && len(holders) > 0:
		return fmt.Errorf("run the command on %s, which has the data that must go", holders[:1])
	case own.State == rules.Running && own.MemberID == 0:
		return errors.New("the etcd here does not have this host's address in its member list: restart the node first")
	case name == rules.CoordinatorName:
		return nil
	case own.ClusterID == 0:
		return fmt.Errorf("%s has no usable data of %s: run the command on a survivor", own.Host, name)
	case own.learner:
		return errors.New("this server had not finished joining: run the command on another survivor, or restore a backup")
	case anyway:
	case unknown != nil:
		return fmt.Errorf("%w; compare the survivors by that, and give --anyway on the best", unknown)
	case own.State == rules.Held && own.committed == 0 && best.Host != "":
		return fmt.Errorf("%s has more of %s, since etcd cannot run on the data here: run the command there", best.Host, name)
	case best.committed > own.committed:
		return fmt.Errorf("%s has more of %s, up to index %d against %d: run the command there, or give --anyway to lose the difference",
			best.Host, name, best.committed, own.committed)
	}
	return nil
}
