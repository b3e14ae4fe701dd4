package main

import (
	"bytes"
	"context"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/zap"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// When one of two servers stops, its request in flight completes and its watch
// resumes on the other.
func TestGracefulStop(t *testing.T) {
	t.Parallel()
	cluster := metaetcdtest.New(t, 1, metaetcdtest.WithUnsafeNoFsync())
	args := append([]string{"serve", "--listen-client-urls=http://127.0.0.1:0"}, flagsOf(cluster)...)
	stopping := make(chan struct{})
	leaves := startLogging(t, func(message string) {
		if message == "stopping" {
			close(stopping)
		}
	}, args...)
	stays := startServing(t, args...)
	both, err := clientv3.New(clientv3.Config{Endpoints: []string{leaves.url, stays.url}, Logger: zap.NewNop()})
	require.NoError(t, err)
	defer func() { _ = both.Close() }()
	begun := dial(t, leaves.url)
	watches := []clientv3.WatchChan{ // one on each server
		both.Watch(clientv3.WithRequireLeader(t.Context()), "/watched", clientv3.WithCreatedNotify()),
		both.Watch(t.Context(), "/watched", clientv3.WithCreatedNotify()),
	}
	for _, w := range watches {
		require.True(t, (<-w).Created)
	}

	cluster.Members[0].Cut()
	result := make(chan error, 1)
	go func() {
		_, err := begun.Put(t.Context(), "/watched", "yes")
		result <- err
	}()
	require.Eventually(t, func() bool {
		_, metrics := get(t, leaves.url+"/metrics")
		return strings.Contains(metrics, `grpc_server_started_total{grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"} 1`)
	}, waitTimeout, 10*time.Millisecond)
	stopped := make(chan int, 1)
	go func() { stopped <- leaves.stop() }()
	<-stopping
	cluster.Members[0].Heal()
	require.NoError(t, <-result)
	require.Zero(t, <-stopped)
	for _, w := range watches {
		resp := <-w
		require.NoError(t, resp.Err())
		require.Equal(t, "yes", string(resp.Events[0].Kv.Value))
	}
}

// Stopping a server that is still waiting for its clusters is not a failure.
func TestStopWhileWaiting(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	args := []string{"serve", "--listen-client-urls=http://127.0.0.1:0", "--coordinator=http://127.0.0.1:1", "--member=ash=http://127.0.0.1:1", "--dial-timeout=100ms"}
	var output bytes.Buffer
	require.Zero(t, run(ctx, args, io.Discard, writerFunc(func(p []byte) (int, error) { // it logs that it is waiting
		cancel()
		return output.Write(p)
	})), &output)
}

type writerFunc func(p []byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }
