package node

import (
	"cmp"
	"errors"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/rules"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
	"github.com/metaetcd/metaetcd/internal/runbook"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// row is a server in the output of `metaetcd node status`.
type row struct {
	Cluster      string `json:"cluster"`
	Host         string `json:"host"`
	State        string `json:"state"`
	ClusterID    string `json:"cluster_id,omitempty"`
	Index        uint64 `json:"index,omitempty"`
	BestSurvivor bool   `json:"best_survivor,omitempty"`
	Note         string `json:"note,omitempty"`
}

func (r row) isWell() bool { return r.Note == "" && (r.State == "leader" || r.State == "voter") }

func (r row) cells() []string {
	index := ""
	if r.Index > 0 {
		index = strconv.FormatUint(r.Index, 10)
	}
	return []string{r.Cluster, r.Host, r.State, r.ClusterID, index, r.Note}
}

func statusCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show every server of every cluster, and what it waits for",
		Long: `Show every server of every cluster, and what it waits for. This works without a
quorum. For a member that has lost quorum, it names the best survivor: the voter
with the highest committed index.

The exit code is 1 unless all clusters are healthy.

With --aside, show the data directories that were set aside on this host: the
highest revision that each has received, its keys, its size, and the time since
it was set aside. Writes that are only in its write-ahead log are not counted.
The exit code is then 1 if one cannot be read.`,
		Example: `  metaetcd node status --config metaetcd.yaml
  metaetcd node status --aside --data-dir /var/lib/metaetcd`,
		Args: cobra.NoArgs,
	}
	var f siteFlags
	f.addConfig(cmd.Flags())
	output := cli.AddOutputFlag(cmd.Flags())
	aside := cmd.Flags().Bool("aside", false, "show the directories that were set aside in --data-dir instead")
	cmd.Flags().StringVar(&f.dir, "data-dir", "", "`directory` of this host's node, for --aside")
	printServers := onSite(f.readFile, func(s *site, cmd *cobra.Command, _ []string) error { return s.printStatus(cmd, output) })
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if *aside {
			return printAsides(cmd, f.dir, output)
		}
		return printServers(cmd, args)
	}
	return cmd
}

func (s *site) printStatus(cmd *cobra.Command, output *cli.Output) error {
	byCluster := make([][]row, len(s.clusters))
	_ = syncutil.FanOutAll(len(byCluster), func(i int) error {
		c := s.clusters[i]
		var v rules.Verdict
		if c.name == rules.CoordinatorName {
			v = s.askMembers(cmd.Context())
		}
		byCluster[i] = rowsOf(c.name, c.positions(cmd.Context(), c.probe(cmd.Context(), -1)), v)
		return nil
	})
	rows := slices.Concat(byCluster...)
	table := cli.Table{Header: []string{"CLUSTER", "HOST", "STATE", "CLUSTER ID", "INDEX", "NOTE"}}
	var err error
	for _, r := range rows {
		table.Rows = append(table.Rows, r.cells())
		if !r.isWell() {
			err = errors.New("not all clusters are healthy" + runbook.Index.See())
		}
	}
	return cmp.Or(output.Print(cmd.OutOrStdout(), rows, table), err)
}

// rowsOf describes the servers of one cluster.
func rowsOf(name string, positions []position, v rules.Verdict) (rows []row) {
	now := rules.Situation{Name: name, Coordinator: name == rules.CoordinatorName, Verdict: v}
	for _, p := range positions {
		now.Servers = append(now.Servers, p.Answer)
	}
	for i, p := range positions {
		now.Self = i
		r := row{Cluster: name, Host: p.Host, State: p.stateName(), Index: p.committed, Note: noteOn(now)}
		if p.ClusterID != 0 {
			r.ClusterID = strconv.FormatUint(p.ClusterID, 16)
		}
		switch best, unknown := bestSurvivor(positions, p.ClusterID); {
		case now.Coordinator || p.ClusterID == 0 || len(now.Servers.Of(p.ClusterID).Quorums()) > 0:
		case unknown != nil:
			r.Note += "; there is no best survivor, because " + unknown.Error()
		case best.Address == p.Address:
			r.BestSurvivor = true
			r.Note = "the best survivor; " + r.Note
		}
		rows = append(rows, r)
	}
	return rows
}

func (p position) stateName() string {
	switch {
	case p.State == rules.Silent:
		return "silent"
	case p.State == rules.Held:
		return "held"
	case p.State != rules.Running:
		return "empty"
	case p.learner:
		return "learner"
	case p.leader:
		return "leader"
	case p.Quorum:
		return "voter"
	}
	return "no quorum"
}

// noteOn says what a server waits for. A node without an etcd speaks for itself. A running
// etcd cannot, so noteOn decides in the place of its node, from the answers alone.
func noteOn(s rules.Situation) string {
	own := s.Own()
	switch {
	case own.Err != nil:
		return own.Err.Error()
	case own.State != rules.Running:
		return own.Why
	}
	s.Data = rules.Data{Kind: rules.HasLog, ClusterID: own.ClusterID, MemberID: own.MemberID}
	s.Etcd.Started = true
	s.Leaderless = rules.ElectionTime
	message := rules.Decide(s).Message()
	if message == "" && s.Verdict.Recorded != 0 && s.Verdict.Recorded != own.ClusterID {
		if s.Verdict.Remedy == space.Remedy {
			return "the members cannot adopt this coordinator: " + s.Verdict.Obstacle + "; " + space.Remedy
		}
		return "the members have not adopted this coordinator; if that lasts, the log of its leader's node says why"
	}
	return message
}
