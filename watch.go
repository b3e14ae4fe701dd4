package metaetcd

import (
	"context"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// Watch watches a key or, with [clientv3.WithRange], WithPrefix or WithFromKey,
// a range of keys across all members. It starts now, or at the past or future
// revision given with [clientv3.WithRev]. Each event is delivered once, in
// revision order. The events of one revision arrive in one response.
//
// The caller must drain the channel. The channel is closed when ctx ends, when the
// client is closed, or when the watch is canceled. For a canceled watch, Err of the
// last response gives the reason. A running watch can fail with
// rpctypes.ErrCompacted if this process lags so far that events are compacted before
// it has received them. After ErrCompacted, list the keys again, and watch from the
// revision after the list's.
//
// With [clientv3.WithRequireLeader], the watch ends with rpctypes.ErrNoLeader once a
// member that stores part of its range has been unavailable for five to six seconds.
// Watches that do not need that member continue. New watches of the same range with
// WithRequireLeader fail too. The first new watch fails at once. For further attempts,
// Watch returns at once, but the error takes up to a second, so that a retry loop does
// not spin.
//
// Options are as in etcd. Config.ProgressInterval sets the interval of progress
// notifications, and [clientv3.WithWatchBufLog] has no effect.
func (c *Client) Watch(ctx context.Context, key string, opts ...clientv3.OpOption) clientv3.WatchChan {
	// Package bridge sends the request on a stream that service.Watch.Watch serves, in
	// internal/service/watch.go.
	return c.watcher.Watch(ctx, key, opts...)
}

// RequestProgress requests a progress notification for the watches that were
// started with ctx, or with a context that has the same outgoing metadata, as
// in clientv3. The notification is a response without events. All events up to
// the revision in its header have been delivered.
func (c *Client) RequestProgress(ctx context.Context) error { return c.watcher.RequestProgress(ctx) }
