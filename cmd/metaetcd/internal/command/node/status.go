package node

import (
	"cmp"
	"errors"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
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
		Long: `Show every server of every cluster, and what it waits for. It needs no quorum.
For a member that has none, it names the best survivor: the voter with the
highest committed index.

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
		var v verdict
		if c.name == coordinatorName {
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
func rowsOf(name string, positions []position, v verdict) (rows []row) {
	now := situation{name: name, coordinator: name == coordinatorName, verdict: v}
	for _, p := range positions {
		now.servers = append(now.servers, p.answer)
	}
	for i, p := range positions {
		now.self = i
		r := row{Cluster: name, Host: p.host, State: p.stateName(), Index: p.committed, Note: now.note()}
		if p.clusterID != 0 {
			r.ClusterID = strconv.FormatUint(p.clusterID, 16)
		}
		switch best, unknown := bestSurvivor(positions, p.clusterID); {
		case now.coordinator || p.clusterID == 0 || len(now.servers.of(p.clusterID).quorums()) > 0:
		case unknown != nil:
			r.Note += "; there is no best survivor, because " + unknown.Error()
		case best.address == p.address:
			r.BestSurvivor = true
			r.Note = "the best survivor; " + r.Note
		}
		rows = append(rows, r)
	}
	return rows
}

func (p position) stateName() string {
	switch {
	case p.state == silent:
		return "silent"
	case p.state == held:
		return "held"
	case p.state != running:
		return "empty"
	case p.learner:
		return "learner"
	case p.leader:
		return "leader"
	case p.quorum:
		return "voter"
	}
	return "no quorum"
}

// note says what a server waits for. A node without an etcd speaks for itself. A running
// etcd cannot, so note decides in the place of its node, from the answers alone.
func (s situation) note() string {
	own := s.own()
	switch {
	case own.err != nil:
		return own.err.Error()
	case own.state != running:
		return own.why
	}
	s.data = data{kind: hasLog, clusterID: own.clusterID, memberID: own.memberID}
	s.etcd.started = true
	s.leaderless = electionTime
	message := decide(s).message()
	if message == "" && s.verdict.recorded != 0 && s.verdict.recorded != own.clusterID {
		if s.verdict.remedy == space.Remedy {
			return "the members cannot adopt this coordinator: " + s.verdict.obstacle + "; " + space.Remedy
		}
		return "the members have not adopted this coordinator; if that lasts, the log of its leader's node says why"
	}
	return message
}
