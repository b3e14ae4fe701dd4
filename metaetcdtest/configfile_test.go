package metaetcdtest_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestConfigFileDescribesTheSameMetaCluster(t *testing.T) {
	sharding := metaetcd.Sharding{Segments: 2, Separator: 0xfe, Slots: 16}
	rules := []metaetcd.Rule{ // in key order, and in need of quotes
		{Prefix: "007: #", Segments: 3},
		{Start: "null", End: "\xff\x00", Members: []string{"member-1"}},
	}
	cluster := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync(), metaetcdtest.WithSecurity(),
		metaetcdtest.WithSharding(sharding), metaetcdtest.WithPlacement(rules...))
	c, err := metaetcd.Connect(t.Context(), cluster.ConfigFile(t), func(cfg *metaetcd.Config) {
		require.Equal(t, sharding, cfg.Sharding)
		require.Equal(t, rules, cfg.Placement)
	})
	require.NoError(t, err)
	defer c.Close()

	put, err := cluster.Client(t).Put(t.Context(), "/k", "v")
	require.NoError(t, err)
	_, err = c.Compact(t.Context(), put.Header.Revision)
	require.NoError(t, err, "only root may compact")
}
