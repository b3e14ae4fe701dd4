package main

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/placement"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestPlacementSumsTenants(t *testing.T) {
	t.Parallel()
	var rules []metaetcd.Rule
	var puts []clientv3.Op
	// /spread/ is the largest tenant, but not on any one member.
	for i, name := range []string{"member-0", "member-1"} {
		for prefix, size := range map[string]int{fmt.Sprintf("/spread/%d/", i): 20, fmt.Sprintf("/single%d/", i): 40} {
			rules = append(rules, metaetcd.Rule{Prefix: prefix, Members: []string{name}})
			puts = append(puts, clientv3.OpPut(prefix+"k", strings.Repeat("v", size)))
		}
	}
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithPlacement(rules...))
	meta := cluster.Client(t)
	_, err := meta.Txn(t.Context()).Then(puts...).Commit()
	require.NoError(t, err)
	with := func(args ...string) []string {
		return slices.Concat([]string{"placement", "--tenants"}, args, flagsOf(cluster))
	}

	require.Equal(t, `"/spread/", member-0 member-1, 2, 62 B`+"\n", succeed(t, with("--watch=0", "--top=1")...))
	rejected(t, with("KEY")...)
	rejected(t, with("--from=http://"+cluster.Members[0].Endpoint())...)

	const key = "/noisy/pods/a"
	defer keepWriting(t, meta, key)()
	var got placement.Tenants
	for len(got.Tenants) == 0 || got.Tenants[0].Writes == 0 {
		got = printed[placement.Tenants](t, 0, with("--watch=200ms")...)
	}
	require.Len(t, got.Tenants, 4)
	require.EqualValues(t, "/noisy/", got.Tenants[0].Prefix.Prefix, "the smallest, but the busiest")
	require.InEpsilon(t, got.Tenants[0].Writes*float64(len(key)), got.Tenants[0].Written, 1e-6)
	require.Zero(t, got.Tenants[1].Writes)
}
