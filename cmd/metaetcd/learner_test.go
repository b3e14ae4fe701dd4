package main

import (
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

func TestDefragmentSkipsALearner(t *testing.T) {
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	cluster.Coordinator.AddLearner()
	server := startServing(t, append([]string{"serve", "--listen-client-urls=http://127.0.0.1:0"}, flagsOf(cluster)...)...)
	cli, err := clientv3.New(clientv3.Config{Endpoints: []string{server.url}})
	require.NoError(t, err)
	defer func() { _ = cli.Close() }()
	_, err = cli.Defragment(t.Context(), server.url)
	require.NoError(t, err)
}
