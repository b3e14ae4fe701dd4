package member

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/admin/replace"
	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
)

// The functions of this file say what a replacement will do, and what it has done.

// describe says what will be lost.
func (r *replacement) describe() {
	for i, name := range r.protocol.Names {
		if r.targets[name] == nil {
			continue
		}
		fmt.Fprintf(r.side, "%s will be the etcd at %s\n  its share: %s\n",
			name, strings.Join(r.targets[name].Endpoints(), ","), r.share(i))
		switch {
		case r.protocol.Resumed:
			fmt.Fprint(r.side, "  kept: the keys that an earlier run has given it; this run only finishes that one\n")
		case !r.protocol.Replaces(i):
			fmt.Fprint(r.side, "  kept: the keys that this etcd holds now\n"+
				"  lost: the writes that it lacks; keys that were deleted since return\n")
			if n := r.protocol.Deletions[name]; n > 0 {
				fmt.Fprintf(r.side, "  deleted: %d keys that belong to other members, or have a foreign value; "+
					"if foreign writes are the only damage, `metaetcd repair` restores their keys instead\n", n)
			}
		case r.empty:
			fmt.Fprint(r.side, "  lost: all its keys\n")
		default:
			revision, isOlder := r.source.Older[name]
			if !isOlder {
				revision = r.part.Revision
			}
			fmt.Fprintf(r.side, "  loaded: %d keys of the backup\n"+
				"  lost: its writes after revision %d; keys that were deleted since return\n", r.part.Keys[name], revision)
		}
	}
	if len(r.coordinator) > 0 {
		fmt.Fprintf(r.side, "The coordinator will be the etcd at %s\n", strings.Join(r.dialed.Coordinator.Endpoints(), ","))
	}
	fmt.Fprintln(r.side, "Transactions across members may be left incomplete. Watchers of these keys list again.")
	if r.protocol.Topology.State().Stage == format.StageCopying {
		fmt.Fprintln(r.side, "The move under way is aborted.")
	}
	if slices.ContainsFunc(r.names(), r.readdressed) {
		fmt.Fprintln(r.side, "Servers that are not part of the new etcd must be off: writes that they still accept are lost.")
	}
}

// share describes the keys of a member: its slots, and the rules that name it.
func (r *replacement) share(member int) string {
	ring := r.protocol.Ring
	parts := []string{fmt.Sprintf("%d of %d slots", len(ring.SlotsOf(member)), ring.Slots())}
	for _, rule := range ring.Rules() {
		switch {
		case !slices.Contains(rule.Members, r.protocol.Names[member]):
		case len(rule.Members) == 1:
			parts = append(parts, rule.String())
		default:
			parts = append(parts, "part of "+rule.String())
		}
	}
	return strings.Join(parts, ", ")
}

// readdressed reports whether the configuration or the topology gives a member
// endpoints that differ from its new etcd's endpoints.
func (r *replacement) readdressed(name string) bool {
	differ := func(old []string) bool { return old != nil && !slices.Equal(old, r.targets[name].Endpoints()) }
	return differ(r.dialed.Endpoints(name)) || differ(r.protocol.Topology.State().Endpoints[name])
}

// Replaced is the output of `metaetcd member replace`.
type Replaced struct {
	Members  []ReplacedMember `json:"members"`
	Version  int64            `json:"version"`  // of the topology
	Revision int64            `json:"revision"` // the first at which the members' keys can be read

	DeletedKeys  int     `json:"deleted_keys"`  // found on an etcd that was kept as it is, but not its own
	EndedLeases  int     `json:"ended_leases"`  // that restored keys name; the keys are deleted
	DroppedParts int     `json:"dropped_parts"` // of transactions across members
	FreedLocks   int     `json:"freed_locks"`
	PauseSeconds float64 `json:"pause_seconds"`
}

// ReplacedMember is a member with its new etcd.
type ReplacedMember struct {
	Member
	LoadedKeys int64 `json:"loaded_keys"`
}

// conclude prints the result, and what the operator should do next.
func (r *replacement) conclude(report replace.Report) error {
	result := Replaced{
		Version:      report.Topology.Version(),
		Revision:     report.Since,
		DeletedKeys:  report.DeletedKeys,
		EndedLeases:  report.EndedLeases,
		DroppedParts: report.DroppedParts,
		FreedLocks:   report.FreedLocks,
		PauseSeconds: report.Paused.Seconds(),
	}
	table := cli.Table{Header: []string{"NUMBER", "NAME", "SLOTS", "ENDPOINTS"}}
	for i, name := range r.protocol.Names {
		if r.targets[name] == nil {
			continue
		}
		m := ReplacedMember{
			Number:    report.Topology.NumberOf(name),
			Name:      name,
			Slots:     len(r.protocol.Ring.SlotsOf(i)),
			Endpoints: r.targets[name].Endpoints(),
		}
		if r.part != nil {
			m.LoadedKeys = r.part.Keys[name]
		}
		result.Members = append(result.Members, m)
		table.Rows = append(table.Rows,
			[]string{strconv.Itoa(m.Number), m.Name, strconv.Itoa(m.Slots), strings.Join(m.Endpoints, " ")})
	}
	if err := r.output.Print(r.out, result, table); err != nil {
		return err
	}
	fmt.Fprintf(r.side, "Replaced at revision %d, after a pause of %s.\n", report.Since, report.Paused.Round(time.Millisecond))
	for _, note := range []struct {
		count int
		what  string
	}{
		{report.DeletedKeys, "Keys deleted, because they have a foreign value or belong to another member"},
		{report.EndedLeases, "Expired or revoked leases, whose keys are deleted again"},
		{report.DroppedParts, "Parts of transactions across members that were dropped"},
		{report.FreedLocks, "Locks of unfinished transactions that were freed"},
	} {
		if note.count > 0 {
			fmt.Fprintf(r.side, "%s: %d.\n", note.what, note.count)
		}
	}
	r.adviseAfter(report.Topology)
	return nil
}

func (r *replacement) adviseAfter(t format.TopologyRecord) {
	if slices.ContainsFunc(r.names(), r.readdressed) || len(r.coordinator) > 0 {
		fmt.Fprintln(r.side, r.configurationAdvice())
	}
	switch t.State().Stage {
	case format.StageAborting:
		fmt.Fprintln(r.side, "A move was aborted: `metaetcd reshard abort` deletes its copies.")
	case format.StagePurging:
		fmt.Fprintln(r.side, "A move is under way: `metaetcd reshard continue` finishes it.")
	}
}

// configurationAdvice asks for no edit if the configuration lists all new endpoints.
// After quorum loss, it also lists hosts that are yet to return.
func (r *replacement) configurationAdvice() string {
	changed := maps.Clone(r.targets)
	if len(r.coordinator) > 0 {
		changed[""] = r.dialed.Coordinator
	}
	for name, client := range changed {
		if lacks, _ := r.dialed.CompareEndpoints(name, client.Endpoints()); lacks {
			return "Next, put the new endpoints into the configuration file. No process needs a restart."
		}
	}
	return connect.AlreadyConfigured
}

// unfinished completes the error of a run that has begun to write.
func unfinished(ctx context.Context, err error) error {
	switch {
	case ctx.Err() != nil:
		return errors.New("interrupted: run the command again, unless `metaetcd status` shows that the processes have finished the replacement")
	case errors.Is(err, topology.ErrTakenOver):
		return errors.New("another command has taken over the replacement: `metaetcd status` shows whether it has finished")
	}
	return fmt.Errorf("%w; the replacement is not finished: run the command again", err)
}
