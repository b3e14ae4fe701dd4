package reshard

import (
	"fmt"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/connect"
)

// warnOfLocalEndpoints warns of endpoints that a move would record although they
// work only on this host. It is no error, since each host may run a proxy there.
func (s *session) warnOfLocalEndpoints(to metaetcd.Layout) {
	for _, m := range LocalEndpoints(s.clusters, s.processes, recordedBy(s.before, to)) {
		fmt.Fprintf(s.side, "warning: member %s: the move records %s, which works only on this host. Processes elsewhere must list the member in their configuration.\n",
			m.Name, m.Endpoints[0])
	}
}

// LocalEndpoints returns those of the members that have endpoints which work only on
// this host, with only these. It returns none if everything runs on this host.
func LocalEndpoints(clusters *connect.Clusters, processes []Process, members []metaetcd.MemberInfo) (local []metaetcd.MemberInfo) {
	host, _ := os.Hostname() // as in the records of the processes
	oneHost := !slices.ContainsFunc(processes, func(p Process) bool { return p.Host != host }) &&
		slices.ContainsFunc(clusters.Coordinator.Endpoints(), isLocal)
	if oneHost {
		return nil
	}
	for _, m := range members {
		m.Endpoints = slices.DeleteFunc(slices.Clone(m.Endpoints), func(e string) bool { return !isLocal(e) })
		if len(m.Endpoints) > 0 {
			local = append(local, m)
		}
	}
	return local
}

// recordedBy returns the members whose endpoints a move records: the new ones, and
// in the first move all.
func recordedBy(t metaetcd.Topology, to metaetcd.Layout) (members []metaetcd.MemberInfo) {
	if t.Version == 1 {
		members = slices.Clone(t.Members)
	}
	for _, m := range to.Members {
		if m.Client != nil && !slices.Contains(namesOf(current(t)), m.Name) {
			members = append(members, metaetcd.MemberInfo{Name: m.Name, Endpoints: m.Client.Endpoints()})
		}
	}
	return members
}

// isLocal reports whether an endpoint leads to whichever host dials it.
func isLocal(endpoint string) bool {
	if strings.HasPrefix(endpoint, "unix:") || strings.HasPrefix(endpoint, "unixs:") {
		return true
	}
	u, err := url.Parse(endpoint)
	if err != nil {
		return false
	}
	ip := net.ParseIP(u.Hostname())
	return strings.EqualFold(u.Hostname(), "localhost") || ip.IsLoopback() || ip.IsUnspecified()
}
