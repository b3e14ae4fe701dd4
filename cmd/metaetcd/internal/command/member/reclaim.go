package member

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/dustin/go-humanize"
	"github.com/spf13/cobra"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/roster"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/space"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/registry"
	"github.com/metaetcd/metaetcd/internal/compact"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/runbook"
)

// rewriteTimeout limits a compaction, and the defragmentation of one server.
const rewriteTimeout = 30 * time.Minute

func reclaimCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "reclaim",
		Short: "Free space: compact, defragment, and disarm the NOSPACE alarm",
		Long: `Free space on all members, and on the coordinator if that is full. The command
compacts up to the latest revision, defragments one server at a time, and
disarms the NOSPACE alarm. It works without serve or a coordinator, and is safe
to repeat. If the clusters have users, it requires the root role.

No key is lost, but watchers that lag must list again. If a running backup is
behind, the command names the revisions that it would lose before it asks. A
server answers nothing while it is defragmented, and its disk needs room for a
copy of its live keys. A damaged member keeps its history, which a repair needs.

The exit code is 1 if a member is unavailable or damaged, or if live keys fill
its quota or reach its space reserve. The error then says what to change.`,
		Example: "  metaetcd member reclaim --config metaetcd.yaml",
		Args:    cobra.NoArgs,
	}
	flags, output := connect.AddFlags(cmd.Flags()), cli.AddOutputFlag(cmd.Flags())
	confirm := cli.AddYesFlag(cmd)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		ctx := cmd.Context()
		clusters, err := flags.Dial(ctx, zap.NewNop())
		if err != nil {
			return err
		}
		defer func() { _ = clusters.Close() }()
		nameBackupLosses(ctx, clusters, cmd.ErrOrStderr())
		if err := confirm.Ask(ctx, "Discard all revisions but the latest?"); err != nil {
			return err
		}
		r := &reclaimer{clusters: clusters, side: cmd.ErrOrStderr()}
		result, err := r.run(ctx)
		if len(result.Clusters) > 0 {
			err = errors.Join(err, output.Print(cmd.OutOrStdout(), result, result.table()))
		}
		return err
	}
	return cmd
}

// listTimeout limits the wait for a coordinator, which the command does not need.
const listTimeout = 2 * time.Second

// nameBackupLosses says what the compaction costs each running backup that is behind. That
// is no reason to refuse: a full member may be what holds the backup up.
func nameBackupLosses(ctx context.Context, clusters *connect.Clusters, out io.Writer) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	processes, _ := registry.List(ctx, wire.KV(clusters.Coordinator))
	for _, p := range processes {
		if p.BackupStalledAt > 0 {
			fmt.Fprintf(out, "The backup of %s is behind. It will lose the revisions after %d, and continue from a new snapshot.\n",
				p, p.BackupStalledAt)
		}
	}
}

// Reclaimed is the output of `metaetcd member reclaim`.
type Reclaimed struct {
	Revision int64      `json:"compacted_revision"`
	Clusters []Database `json:"clusters"`
}

// Database has the sizes of a cluster's largest file, and its smallest quota.
type Database struct {
	Cluster string `json:"cluster"`
	Before  int64  `json:"db_size_before"`
	After   int64  `json:"db_size"`
	Quota   int64  `json:"quota,omitempty"` // 0 if it has none, or does not report it
	Full    bool   `json:"full"`            // it still has the alarm NOSPACE

	crowded   bool // the alarm would soon return
	inReserve bool
}

func (r Reclaimed) table() cli.Table {
	t := cli.Table{Header: []string{"CLUSTER", "BEFORE", "AFTER", "QUOTA", "ALARM"}}
	for _, db := range r.Clusters {
		quota := "?"
		if db.Quota > 0 {
			quota = size(db.Quota)
		}
		alarm := "none"
		if db.Full {
			alarm = "NOSPACE"
		}
		t.Rows = append(t.Rows, []string{db.Cluster, size(db.Before), size(db.After), quota, alarm})
	}
	return t
}

func size(bytes int64) string { return humanize.Bytes(uint64(bytes)) }

// reclaimer is one run of `metaetcd member reclaim`.
type reclaimer struct {
	clusters *connect.Clusters
	side     io.Writer // for progress and warnings

	// run sets these.
	targets []*directory.Conn
	reserve int // in percent; 0 if there is none, or it is unknown
}

// run frees what it can. One cluster's failure does not keep it from the others.
func (r *reclaimer) run(ctx context.Context) (result Reclaimed, err error) {
	t, err := survey.Topology(ctx, r.clusters)
	if err != nil {
		return result, err
	}
	members, err := r.connections(ctx, t, t.Layout().Names())
	if err != nil {
		return result, err
	}
	joining, err := r.connections(ctx, t, t.Joining()) // Their mover compacts them.
	if err != nil {
		return result, err
	}
	coordinator, _ := r.clusters.Directory().Coordinator(ctx, t) // nil unless the recorded one responds
	plan, err := compact.PlanDirect(ctx, t, coordinator, members, r.clusters.Timeout())
	if err != nil {
		return result, r.clusters.TimedOut(ctx, "planning the compaction", err)
	}
	defer plan.Close()

	var problems []error
	if err := r.compact(ctx, plan, coordinator != nil); err != nil {
		problems = append(problems, fmt.Errorf("cannot compact: %w", explainDenial(err)))
	} else {
		result.Revision = plan.Revision
	}
	if coordinator != nil {
		r.reserve = r.readReserve(ctx)
	}
	r.targets = r.fullFirst(ctx, coordinator, slices.Concat(members, joining))
	for _, conn := range r.targets {
		cluster, leftOut := survey.Cluster{Member: conn.Name}, plan.LeftOut[conn.Name]
		if leftOut != nil {
			problems = append(problems, fmt.Errorf("%s was not compacted: %w", cluster, leftOut))
		}
		db, err := r.shrink(ctx, conn)
		if err == nil {
			result.Clusters = append(result.Clusters, *db)
			compacted := result.Revision > 0 && leftOut == nil && !slices.Contains(joining, conn)
			err = db.shortage(compacted)
		}
		if err != nil {
			problems = append(problems, fmt.Errorf("%s: %w", cluster, explainDenial(err)))
		}
	}
	slices.SortFunc(result.Clusters, func(a, b Database) int { return cmp.Compare(a.Cluster, b.Cluster) })
	if result.Revision > 0 {
		problems = append(problems, plan.Record(ctx))
	}
	if err := cmp.Or(ctx.Err(), errors.Join(problems...)); err != nil {
		return result, fmt.Errorf("%w%s", err, runbook.MemberFull.See())
	}
	return result, nil
}

// readReserve returns the largest space reserve of the running processes.
func (r *reclaimer) readReserve(ctx context.Context) (percent int) {
	processes, _ := roster.Processes(ctx, r.clusters) // Without them, only a piece of advice is lost.
	for _, p := range processes {
		percent = max(percent, p.Space.Reserve)
	}
	return percent
}

func (r *reclaimer) connections(ctx context.Context, t format.TopologyRecord, names []string) (conns []*directory.Conn, err error) {
	for _, name := range names {
		conn, err := r.clusters.Directory().Member(ctx, t, name)
		if err != nil {
			return nil, err
		}
		conns = append(conns, conn)
	}
	return conns, nil
}

// compact carries the plan out, after compacting as a process of the meta cluster if it
// can; see compact.Direct. A process would wait for a member that is unavailable.
func (r *reclaimer) compact(ctx context.Context, plan *compact.Direct, hasCoordinator bool) error {
	ctx, cancel := context.WithTimeout(ctx, rewriteTimeout)
	defer cancel()
	fmt.Fprintf(r.side, "Compacting up to revision %d.\n", plan.Revision)
	if !hasCoordinator || len(plan.LeftOut) > 0 {
		return plan.Run(ctx)
	}
	meta, err := r.clusters.Open(ctx, nil)
	if err != nil {
		fmt.Fprintln(r.side, "warning: going on without the coordinator:", err)
		return plan.Run(ctx)
	}
	defer meta.Close()
	_, err = meta.Compact(ctx, plan.Revision, clientv3.WithCompactPhysical())
	if err != nil && !errors.Is(err, rpctypes.ErrCompacted) {
		return err
	}
	return plan.Run(ctx) // A process may keep what the last revision has deleted.
}

// fullFirst returns the clusters that have the alarm NOSPACE, and then the other members.
// The coordinator may be nil.
func (r *reclaimer) fullFirst(ctx context.Context, coordinator *directory.Conn, members []*directory.Conn) []*directory.Conn {
	isFull := func(conn *directory.Conn) bool {
		ctx, cancel := context.WithTimeout(ctx, r.clusters.Timeout())
		defer cancel()
		return space.IsRefusal(conn.Alarms(ctx))
	}
	var full, others []*directory.Conn
	if coordinator != nil && isFull(coordinator) {
		full = append(full, coordinator)
	}
	for _, conn := range members {
		if isFull(conn) {
			full = append(full, conn)
		} else {
			others = append(others, conn)
		}
	}
	return append(full, others...)
}

func explainDenial(err error) error {
	if errors.Is(err, rpctypes.ErrGRPCPermissionDenied) || errors.Is(err, rpctypes.ErrPermissionDenied) {
		return fmt.Errorf("%w; give the --user or the --cert of an etcd user with the role root", err)
	}
	return err
}
