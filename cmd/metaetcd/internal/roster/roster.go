// Package roster builds the lists that the commands member, reshard and status all
// print: the members (the etcd clusters that hold the keys), any resharding that is
// under way, and the running programs that use the meta cluster.
package roster

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/cli"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
	"github.com/metaetcd/metaetcd/internal/cluster/directory"
	"github.com/metaetcd/metaetcd/internal/cluster/registry"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
)

// Topology is the output of `metaetcd reshard status`, and of a move that has ended.
type Topology struct {
	Version   uint64    `json:"version"`
	Members   []Member  `json:"members"`
	Move      *Move     `json:"move,omitempty"`
	Processes []Process `json:"processes,omitempty"`
}

// Member is a member, which may be joining or retired.
type Member struct {
	Name      string               `json:"name"`
	State     metaetcd.MemberState `json:"state"`
	Slots     int                  `json:"slots"`
	Endpoints []string             `json:"endpoints"`
}

// Move is the move under way.
type Move struct {
	Members   []string       `json:"members"` // of the layout that it leads to
	Phase     metaetcd.Phase `json:"phase"`
	Keys      int64          `json:"keys"` // done in this phase, as last recorded
	TotalKeys int64          `json:"total_keys"`
	Switched  bool           `json:"switched"`
	Aborted   bool           `json:"aborted"`
}

// Process is a running process.
type Process struct {
	Host      string   `json:"host"`
	PID       int      `json:"pid"`
	Release   string   `json:"release"`
	Program   string   `json:"program,omitempty"`   // empty if its release does not report that
	Version   int64    `json:"version"`             // of the topology that it uses
	Unreached []string `json:"unreached,omitempty"` // joining members

	Space registry.Space `json:"space"`
}

// Processes lists the running processes by host and PID. Call it before opening
// the meta cluster, or the list includes this one.
func Processes(ctx context.Context, clusters *connect.Clusters) (all []Process, err error) {
	listing, cancel := context.WithTimeout(ctx, clusters.Timeout())
	defer cancel()
	kv := wire.KV(clusters.Coordinator)
	records, err := wire.RetryTransient(listing, func(ctx context.Context) ([]registry.Process, error) {
		return registry.List(ctx, kv)
	})
	for _, p := range records {
		all = append(all, Process{
			Host: p.Host, PID: p.PID, Release: p.Release, Program: p.Program, Version: p.Version, Unreached: p.Unreached, Space: p.Space,
		})
	}
	slices.SortFunc(all, func(a, b Process) int {
		return cmp.Or(cmp.Compare(a.Host, b.Host), cmp.Compare(a.PID, b.PID))
	})
	return all, clusters.TimedOut(ctx, "listing the processes", err)
}

// Describe converts t for printing.
func Describe(t metaetcd.Topology, processes []Process) *Topology {
	d := &Topology{Version: t.Version, Processes: processes}
	for _, m := range t.Members {
		d.Members = append(d.Members, Member{Name: m.Name, State: m.State, Slots: m.Slots, Endpoints: m.Endpoints})
	}
	if m := t.Move; m != nil {
		d.Move = &Move{
			Phase:     m.Progress.Phase,
			Keys:      m.Progress.Keys,
			TotalKeys: m.Progress.TotalKeys,
			Switched:  m.Switched,
			Aborted:   m.Aborted,
		}
		for _, to := range m.To.Members {
			d.Move.Members = append(d.Move.Members, to.Name)
		}
	}
	return d
}

// Tables returns the members, the move if there is one, and the processes.
func (t *Topology) Tables() []cli.Table {
	all := []cli.Table{t.MemberTable()}
	if m := t.Move; m != nil {
		phase := string(m.Phase)
		if m.Aborted {
			phase = "aborting"
		}
		all = append(all, cli.Table{
			Header: []string{"MOVE", "KEYS", "TO MEMBERS"},
			Rows:   [][]string{{phase, fmt.Sprintf("%d of %d", m.Keys, m.TotalKeys), strings.Join(m.Members, " ")}},
		})
	}
	return append(all, t.ProcessTables()...)
}

// MemberTable returns the table of the members.
func (t *Topology) MemberTable() cli.Table {
	table := cli.Table{Header: []string{"MEMBER", "STATE", "SLOTS", "ENDPOINTS"}}
	for _, m := range t.Members {
		table.Rows = append(table.Rows,
			[]string{m.Name, string(m.State), fmt.Sprint(m.Slots), strings.Join(m.Endpoints, " ")})
	}
	return table
}

// ProcessTables returns the table of the processes, or none if none is running.
func (t *Topology) ProcessTables() []cli.Table {
	if len(t.Processes) == 0 {
		return nil
	}
	table := cli.Table{Header: []string{"PROCESS", "HOST", "RELEASE", "TOPOLOGY", "HAS NOT REACHED", "PROGRAM"}}
	for _, p := range t.Processes {
		table.Rows = append(table.Rows, []string{
			fmt.Sprint("pid ", p.PID), p.Host, p.Release, fmt.Sprint(p.Version), strings.Join(p.Unreached, " "), cmp.Or(p.Program, "?"),
		})
	}
	return []cli.Table{table}
}

// LocalEndpoints returns the members that have endpoints which work only on this
// host. Each result lists only those endpoints. It returns no members if everything
// runs on this host.
func LocalEndpoints(clusters *connect.Clusters, processes []Process, members []metaetcd.MemberInfo) (local []metaetcd.MemberInfo) {
	host, _ := os.Hostname() // as in the records of the processes
	oneHost := !slices.ContainsFunc(processes, func(p Process) bool { return p.Host != host }) &&
		slices.ContainsFunc(clusters.Coordinator.Endpoints(), directory.IsLocal)
	if oneHost {
		return nil
	}
	for _, m := range members {
		m.Endpoints = slices.DeleteFunc(slices.Clone(m.Endpoints), func(e string) bool { return !directory.IsLocal(e) })
		if len(m.Endpoints) > 0 {
			local = append(local, m)
		}
	}
	return local
}
