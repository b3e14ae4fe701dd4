package kube

import (
	"context"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"
)

// watcher is the Watcher interface of one resource's client. It speeds up
// consistent reads from the resource's watch cache.
//
// A consistent read gets the current revision, and waits until the cache has reached
// it. Unless the latest write was to this resource, the cache needs a progress
// notification, which it requests at most every 100 ms to spare etcd. The metaetcd
// client produces the notification without a request to any etcd, so the watcher
// requests it at once.
type watcher struct {
	clientv3.Watcher

	mu    sync.Mutex
	cache cacheWatch // the latest
}

// cacheWatch is the watch that feeds a watch cache.
type cacheWatch struct {
	prefix    string      // without its last slash
	stream    metadata.MD // selects the watch's stream
	requested int64       // the highest revision for which progress was requested
}

// Watch implements clientv3.Watcher. Only a cache asks for progress
// notifications. The watches of an uncached resource must get none, because the
// server would pass them on as bookmarks that its clients have not allowed.
func (w *watcher) Watch(ctx context.Context, key string, opts ...clientv3.OpOption) clientv3.WatchChan {
	events := w.Watcher.Watch(ctx, key, opts...)
	if clientv3.OpWatch(key, opts...).IsProgressNotify() {
		stream, _ := metadata.FromOutgoingContext(ctx)
		w.mu.Lock()
		defer w.mu.Unlock()
		w.cache = cacheWatch{prefix: strings.TrimSuffix(key, "/"), stream: stream}
	}
	return events
}

// advanceCache requests progress after a read of the cache's prefix, which is
// how the cache gets the current revision. Reads of the same revision share one
// request, and the stream merges the requests that are pending.
func (w *watcher) advanceCache(ctx context.Context, key string, revision int64) {
	w.mu.Lock()
	stream := w.cache.stream
	needed := strings.TrimSuffix(key, "/") == w.cache.prefix && revision > w.cache.requested
	if needed {
		w.cache.requested = revision
	}
	w.mu.Unlock()
	if needed {
		_ = w.RequestProgress(metadata.NewOutgoingContext(ctx, stream)) // the cache's own request follows
	}
}
