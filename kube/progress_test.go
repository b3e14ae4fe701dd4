package kube

import (
	"context"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// progressRecorder reports the stream of each progress request.
type progressRecorder struct {
	clientv3.Watcher
	requests chan metadata.MD
}

func (progressRecorder) Watch(context.Context, string, ...clientv3.OpOption) clientv3.WatchChan {
	return nil
}

func (r progressRecorder) RequestProgress(ctx context.Context) error {
	stream, _ := metadata.FromOutgoingContext(ctx)
	r.requests <- stream
	return nil
}

func TestProgressIsRequestedOncePerRevision(t *testing.T) {
	tier.Set(t, tier.CI)
	const readers = 16
	requests := make(chan metadata.MD, readers)
	w := &watcher{Watcher: progressRecorder{requests: requests}}
	read := func(key string, revision int64) {
		var reading sync.WaitGroup
		for range readers {
			reading.Go(func() { w.advanceCache(t.Context(), key, revision) })
		}
		reading.Wait()
	}

	w.Watch(t.Context(), "/pods/", clientv3.WithPrefix())
	read("/pods", 5)
	require.Empty(t, requests, "the resource has no cache")

	stream := metadata.Pairs("source", "cache")
	w.Watch(metadata.NewOutgoingContext(t.Context(), stream), "/pods/", clientv3.WithPrefix(), clientv3.WithProgressNotify())
	read("/pods/web", 5)
	require.Empty(t, requests, "the read of an object does not wait for the cache")

	for _, revision := range []int64{5, 6} {
		read("/pods", revision)
		require.Len(t, requests, 1)
		require.Equal(t, stream, <-requests)
	}
	read("/pods", 5)
	require.Empty(t, requests, "a later revision has been requested")
}
