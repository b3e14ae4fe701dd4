package metaetcdtest_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestConfigsAreIndependent(t *testing.T) {
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	a, b := cluster.Config(), cluster.DirectConfig()
	require.NoError(t, a.Coordinator.Close())
	require.NoError(t, a.Members[0].Client.Close())

	cli, err := metaetcd.New(t.Context(), b)
	require.NoError(t, err)
	require.NoError(t, cli.Close())
}

func TestClientEndsWithItsTest(t *testing.T) {
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	var cli *metaetcd.Client
	t.Run("inner", func(t *testing.T) { cli = cluster.Client(t) })
	_, err := cli.Put(t.Context(), "/k", "v")
	require.Error(t, err)
}
