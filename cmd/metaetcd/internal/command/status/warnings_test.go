package status

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/survey"
	"github.com/metaetcd/metaetcd/internal/runbook"
)

func TestWarnings(t *testing.T) {
	now := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	for want, change := range map[string]func(s []survey.Server) []survey.Server{
		"":             func(s []survey.Server) []survey.Server { return s },
		"one endpoint": func(s []survey.Server) []survey.Server { return s[:1] },
		`1 of 3 voters are missing: 2 ("ash-2" at "")`: func(s []survey.Server) []survey.Server {
			s[1].Status, s[1].Err = nil, errors.New("off")
			return s
		},
		`1 of 3 voters are missing: 3 ("ash-3" at "")`: func(s []survey.Server) []survey.Server {
			s[2].Status.Leader = 0
			return s
		},
		`1 of 4 voters are missing: 9 ("unstarted" at "")`: func(s []survey.Server) []survey.Server {
			s[0].Peers = append(s[0].Peers, &pb.Member{ID: 9})
			return s[:1]
		},
		"it has 3 endpoints, but only 2 servers have joined it": func(s []survey.Server) []survey.Server {
			s[0].Peers = s[0].Peers[:2]
			return s
		},
		`3 ("ash-3" at "") is a learner, 60 entries behind, and has no vote until it is promoted`: func(s []survey.Server) []survey.Server {
			s[0].Peers[2].IsLearner, s[2].Status.RaftAppliedIndex = true, 40
			return s
		},
		`3 ("ash-3" at "") is a learner that responds at no endpoint: start it, or remove it`: func(s []survey.Server) []survey.Server {
			s[0].Peers[2].IsLearner = true
			return s[:2]
		},
		"the database of http://2 takes 81% of its quota: defragment it, " +
			"or run `metaetcd member reclaim`": func(s []survey.Server) []survey.Server {
			s[0].Status.DbSize, s[0].Status.DbSizeQuota = 80, 100
			s[1].Status.DbSize, s[1].Status.DbSizeQuota = 81, 100
			return s
		},
		"the database of http://1 takes 90% of its quota: run `metaetcd member reclaim`, " +
			"or ask `metaetcd placement` whether to move keys": func(s []survey.Server) []survey.Server {
			s[0].Status.DbSize, s[0].Status.DbSizeInUse, s[0].Status.DbSizeQuota = 90, 85, 100
			return s
		},
		"the certificate of http://1 expires on 2030-01-30T00:00:00Z: renew it" + runbook.CertificatesExpired.See(): func(s []survey.Server) []survey.Server {
			s[0].Expires = now.AddDate(0, 0, 29)
			return s
		},
	} {
		peers := []*pb.Member{{ID: 1, Name: "ash-1"}, {ID: 2, Name: "ash-2"}, {ID: 3, Name: "ash-3"}}
		var servers []survey.Server
		for _, p := range peers {
			servers = append(servers, survey.Server{
				Member: "ash", Endpoint: fmt.Sprint("http://", p.ID), Peers: peers, Expires: now.AddDate(0, 0, 31),
				Status: &clientv3.StatusResponse{Header: &pb.ResponseHeader{MemberId: p.ID}, Leader: 1, RaftAppliedIndex: 100},
			})
		}
		if got := warningsOf(change(servers), nil, now); want == "" || want == "one endpoint" {
			require.Empty(t, got, want)
		} else {
			require.Equal(t, []string{"member ash: " + want}, got)
		}
	}
}
