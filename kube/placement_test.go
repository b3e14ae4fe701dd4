package kube_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/kube"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestNewMetaClusterKeepsLeasesOnOneMember(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 3, metaetcdtest.WithUnsafeNoFsync())
	meta := kube.Options{ConfigFile: writeConfig(t, cluster)}
	etcd := newEtcdOptions()
	etcd.StorageConfig.Prefix = "/acme/eu"
	require.NoError(t, meta.Complete(etcd))
	store, err := meta.Open(t.Context())
	require.NoError(t, err)
	require.NoError(t, store.Close())

	other := cluster.Client(t)
	keys := []string{"compact_rev_key"}
	for i := range 20 {
		keys = append(keys, fmt.Sprintf("/acme/eu/leases/namespace-%d/a", i))
	}
	for _, key := range keys {
		_, err := other.Put(t.Context(), key, "")
		require.NoError(t, err)
	}
	held, err := cluster.Members[0].Client(t).Get(t.Context(), "/", clientv3.WithFromKey(), clientv3.WithCountOnly())
	require.NoError(t, err)
	require.EqualValues(t, len(keys), held.Count)
}

func TestSpreadLeasesAreRefused(t *testing.T) {
	tier.Set(t, tier.CI)
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	other := cluster.Client(t) // creates the meta cluster without rules
	etcd := newEtcdOptions()
	store, err := kube.Open(t.Context(), cluster.Config(), etcd)
	require.NoError(t, store.Close())
	require.ErrorContains(t, err, "metaetcd reshard")
	require.ErrorContains(t, err, `{prefix: "/registry/leases/", members: ["member-0"]}`)

	require.NoError(t, other.Reshard(t.Context(), metaetcd.Layout{
		Members:   cluster.Config().Members,
		Placement: []metaetcd.Rule{{Prefix: "/registry/leases/", Members: []string{"member-0"}}},
	}, metaetcd.Rebalance{}))
	store, err = kube.Open(t.Context(), cluster.Config(), etcd)
	require.NoError(t, err, "the configuration needs no change")
	require.NoError(t, store.Close())
}
