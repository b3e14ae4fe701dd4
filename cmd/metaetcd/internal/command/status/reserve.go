package status

import (
	"context"
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/roster"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/runbook"
)

// This file reports on what keeps the members from filling up: the space reserve and
// compaction. It goes by what the running processes have registered. This command's
// configuration file would miss their flags, and the settings of programs.

const (
	noReserve = "no running process keeps a space reserve, so a member that fills up refuses deletes too: " +
		"set `space-reserve: 10`"
	noCompaction = "no running process compacts automatically, and no kube-apiserver has compacted yet: " +
		"unless a client compacts, set `auto-compaction-retention: 1h`"
)

// refused says what a member refuses at each level.
var refused = map[member.SpaceLevel]string{
	member.SpaceForUpdates:      "puts that add data",
	member.SpaceForSmallUpdates: "all puts but small updates",
	member.SpaceForDeletes:      "all puts",
}

// checkReserve sets the space level of the members' servers, and adds the warnings
// about the reserve. The largest reserve counts, because backups and commands are
// processes too, and may have none.
func (s *Status) checkReserve(processes []roster.Process) {
	percent := 0
	for _, p := range processes {
		percent = max(percent, p.Space.Reserve)
	}
	if percent == 0 {
		if len(processes) > 0 {
			s.Warnings = append(s.Warnings, noReserve)
		}
		return
	}
	var names []string
	levels := map[string]member.SpaceLevel{} // of each member's fullest server that reports a quota
	for i := range s.Servers {
		server := &s.Servers[i]
		if !server.ofMember || !server.Up || server.Denied != "" {
			continue
		}
		names = append(names, server.Cluster)
		if server.Quota != 0 {
			level := member.SpaceLevelOf(&pb.StatusResponse{DbSizeQuota: server.Quota, DbSizeInUse: server.InUse}, percent)
			server.SpaceLevel = &level
			levels[server.Cluster] = max(levels[server.Cluster], level)
		}
	}
	for _, name := range slices.Compact(names) {
		switch level, known := levels[name]; {
		case !known:
			s.Warnings = append(s.Warnings, fmt.Sprintf("member %s: its quota is unknown, so the space reserve does not protect it: "+
				"that needs etcd 3.6 or later, and permission to call Status", name))
		case level > member.SpaceAvailable:
			s.Warnings = append(s.Warnings, fmt.Sprintf("member %s: it has reached its space reserve of %d%%, and refuses %s: "+
				"delete keys, and compact%s", name, percent, refused[level], runbook.MemberFull.See()))
		}
	}
}

// checkCompaction adds a warning if processes run, and nothing is seen to compact.
func (s *Status) checkCompaction(ctx context.Context, meta clientv3.KV, processes []roster.Process) {
	compacts := func(p roster.Process) bool { return p.Space.AutoCompacts }
	if len(processes) == 0 || slices.ContainsFunc(processes, compacts) {
		return
	}
	// During an incident the read could wait, and the operator has more urgent findings.
	if len(s.Damaged) > 0 || slices.ContainsFunc(s.Servers, Server.hasErrors) {
		return
	}
	resp, err := meta.Get(ctx, keyspace.APIServerCompactionKey, clientv3.WithCountOnly(), clientv3.WithSerializable())
	switch {
	case err != nil:
		s.Warnings = append(s.Warnings, fmt.Sprint("cannot tell whether kube-apiserver compacts: ", err))
	case resp.Count == 0:
		s.Warnings = append(s.Warnings, noCompaction)
	}
}

// spaceCell shows the server's space level in the table.
func (s Server) spaceCell() string {
	switch {
	case s.SpaceLevel == nil:
		return "-"
	case *s.SpaceLevel == member.SpaceAvailable:
		return "ok"
	}
	return fmt.Sprintf("level %d", *s.SpaceLevel)
}
