package service

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// Member 1 takes no write or fence, so its keys can be read only below the write in doubt.
// A response with a later revision would make the process's serializable reads of it wait.
func TestKeepAlivesAndResumedWatchesDoNotBlockSerializableReads(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		reader := w.Open()
		leases := &Lease{Process: reader.Process, Errors: unchanged{}}
		granted, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 3600})
		require.NoError(t, err)
		before := w.Put(w.Key(1, 0), "old")
		defer w.Gates[1].Freeze(etcdfake.Writes)()
		go func() { _, _ = w.Writes.Put(ctx, &pb.PutRequest{Key: []byte(w.Key(1, 0))}) }()
		time.Sleep(100 * time.Millisecond)
		later := w.Put(w.Key(0, 0), "new")
		time.Sleep(2 * time.Second)
		require.Equal(t, later, reader.Feeds.Present())

		renewals, err := bridge.LeaseClient(leases).LeaseKeepAlive(ctx)
		require.NoError(t, err)
		require.NoError(t, renewals.Send(&pb.LeaseKeepAliveRequest{ID: granted.ID}))
		_, err = renewals.Recv()
		require.NoError(t, err)

		watches, err := bridge.WatchClient(&Watch{Process: reader.Process, Errors: unchanged{}}).Watch(ctx)
		require.NoError(t, err)
		create := &pb.WatchCreateRequest{Key: []byte(w.Key(1, 0)), StartRevision: before + 1}
		require.NoError(t, watches.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		_, err = watches.Recv()
		require.NoError(t, err)

		resp, err := reader.Reads.Range(ctx, &pb.RangeRequest{Key: []byte(w.Key(1, 0)), Serializable: true})
		require.NoError(t, err)
		require.Equal(t, "old", string(resp.Kvs[0].Value))
	})
}
