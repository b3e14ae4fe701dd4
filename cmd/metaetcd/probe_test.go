package main

import (
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestProbe(t *testing.T) {
	t.Parallel()
	c := metaetcdtest.New(t, 2, metaetcdtest.WithUnsafeNoFsync())
	direct := c.Client(t)
	server := startServing(t, append([]string{"serve", "--listen-client-urls=http://127.0.0.1:0"}, flagsOf(c)...)...)
	require.Contains(t, succeed(t, "probe", server.url), "wrote, listed, watched and deleted 32 keys")
	resp, err := direct.Get(t.Context(), "", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Empty(t, resp.Kvs)
	require.Greater(t, resp.Header.Revision, int64(32))

	for _, cluster := range c.Nodes() {
		o := call(t, "probe", urls(cluster))
		require.Equal(t, 1, o.code)
		require.Contains(t, o.stderr, "a member or a coordinator", cluster.Name())
	}
	c.Members[1].Stop()
	require.Equal(t, 1, call(t, "probe", server.url, "--timeout=200ms").code)
	require.Equal(t, 2, call(t, "probe", "ftp://127.0.0.1:1").code)
}
