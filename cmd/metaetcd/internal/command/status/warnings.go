package status

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/observe/certexpiry"
	"github.com/metaetcd/metaetcd/internal/runbook"
)

// This file finds what works today, but will not survive the next failure or the
// next month.

// warningsOf returns the warnings about servers, which are grouped by cluster,
// and about the certificates in files.
func warningsOf(servers []survey.Server, files []string, now time.Time) (all []string) {
	for rest := servers; len(rest) > 0; {
		n := slices.IndexFunc(rest, func(s survey.Server) bool { return s.Cluster != rest[0].Cluster })
		if n < 0 {
			n = len(rest)
		}
		for _, warning := range slices.Concat(membership(rest[:n]), fullness(rest[:n])) {
			all = append(all, fmt.Sprintf("%s: %s", rest[0].Cluster, warning))
		}
		rest = rest[n:]
	}
	certificate := func(which string, expires time.Time) {
		if left := expires.Sub(now); !expires.IsZero() && left < certexpiry.Notice {
			verb := "expires"
			if left <= 0 {
				verb = "has expired"
			}
			all = append(all, fmt.Sprintf("%s %s on %s: renew it%s",
				which, verb, expires.UTC().Format(time.RFC3339), runbook.CertificatesExpired.See()))
		}
	}
	for _, s := range servers {
		certificate(fmt.Sprintf("%s: the certificate of %s", s.Cluster, s.Endpoint), s.Expires)
	}
	for _, path := range files {
		expires, _ := certexpiry.OfFile(path) // the command that uses the file reports that
		certificate("the certificate in "+path, expires)
	}
	return all
}

// nearlyFull is the part of its quota at which a database gets a warning, and the
// alert MetaetcdServerSpaceLow fires.
const nearlyFull = 0.8

// quotaOf returns the quota of a server, as wire.Quota does.
func quotaOf(s survey.Server) int64 { return wire.Quota((*pb.StatusResponse)(s.Status)) }

// fullness warns of the first server of one etcd cluster whose database is nearly full.
func fullness(servers []survey.Server) []string {
	for _, s := range servers {
		quota := float64(quotaOf(s))
		if quota <= 0 || float64(s.Status.DbSize) <= nearlyFull*quota {
			continue
		}
		var remedy string
		switch {
		case float64(s.Status.DbSizeInUse) <= nearlyFull*quota:
			remedy = "defragment it, or run `metaetcd member reclaim`"
		case s.Member == "":
			remedy = "check that the etcd user of the processes has the role root, which compaction needs"
		default:
			remedy = "run `metaetcd member reclaim`, or ask `metaetcd placement` whether to move keys"
		}
		return []string{fmt.Sprintf("the database of %s takes %.0f%% of its quota: %s", s.Endpoint, 100*float64(s.Status.DbSize)/quota, remedy)}
	}
	return nil
}

// membership compares the servers that one etcd cluster lists with those at its
// endpoints.
func membership(servers []survey.Server) (warnings []string) {
	responding, newest := map[uint64]survey.Server{}, uint64(0)
	for _, s := range servers {
		if s.Err == nil && !s.Restricted {
			responding[s.Status.Header.GetMemberId()], newest = s, max(newest, s.Status.RaftAppliedIndex)
		}
	}
	// One endpoint may be a name for all servers, and a restricted one hides its ID.
	identifiable := len(servers) > 1 && !slices.ContainsFunc(servers, func(s survey.Server) bool { return s.Restricted })
	var voters int
	var missing []string
	for _, peer := range servers[0].Peers {
		s, responds := responding[peer.ID]
		switch {
		case peer.IsLearner && responds:
			warnings = append(warnings, fmt.Sprintf("%s is a learner, %d entries behind, and has no vote until it is promoted",
				describe(peer), newest-s.Status.RaftAppliedIndex))
		case peer.IsLearner:
			warnings = append(warnings, describe(peer)+" is a learner that responds at no endpoint: start it, or remove it")
		case peer.Name == "", identifiable && (!responds || s.Status.Leader == 0):
			missing = append(missing, describe(peer))
			fallthrough
		default:
			voters++
		}
	}
	if len(missing) > 0 {
		warnings = append(warnings, fmt.Sprintf("%d of %d voters are missing: %s", len(missing), voters, strings.Join(missing, ", ")))
	}
	if n := len(servers[0].Peers); n > 0 && n < len(servers) {
		warnings = append(warnings, fmt.Sprintf("it has %d endpoints, but only %d servers have joined it", len(servers), n))
	}
	return warnings
}

// describe names a server as `etcdctl member list` does.
func describe(peer *pb.Member) string {
	return fmt.Sprintf("%x (%q at %q)", peer.ID, cmp.Or(peer.Name, "unstarted"), strings.Join(peer.PeerURLs, ","))
}
