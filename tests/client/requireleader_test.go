package client

import (
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/metadata"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// endOf returns why a watch without events ends. A progress notification comes first
// if its member loses its leader in the middle of the stream's check.
func endOf(w clientv3.WatchChan) error {
	for resp := range w {
		if !resp.IsProgressNotify() {
			return resp.Err()
		}
	}
	return nil
}

// TestRequireLeader cuts off a member, and checks what clientv3 makes of it
// through the Client, Install and Register. The watches of each share a stream.
func TestRequireLeader(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := newCluster(t, 2)
	meta := cluster.Client(t)
	healthy, lost := keyOn(t, cluster, 0, "k"), keyOn(t, cluster, 1, "k")
	ctx := clientv3.WithRequireLeader(within(t, waitTimeout))
	type client interface {
		clientv3.KV
		clientv3.Watcher
	}
	clients := []client{meta, installed(t, cluster, meta), serve(t, meta)}
	var ending, continuing, waiting []clientv3.WatchChan
	for _, c := range clients {
		ending = append(ending, c.Watch(ctx, lost), c.Watch(ctx, "", clientv3.WithPrefix()))
		continuing = append(continuing, c.Watch(ctx, healthy))
		waiting = append(waiting, c.Watch(within(t, waitTimeout), lost))
	}

	cluster.Members[1].Cut()
	for _, w := range ending {
		require.Equal(t, rpctypes.ErrNoLeader, endOf(w))
	}
	for i, c := range clients {
		resp := takeResponse(t, c.Watch(ctx, lost))
		require.Equal(t, rpctypes.ErrNoLeader, resp.Err())
		_, err := c.Put(ctx, lost, "rejected")
		require.ErrorIs(t, err, rpctypes.ErrNoLeader)
		if i > 0 {
			require.Equal(t, rpctypes.ErrNoLeader, err)
		}
		_, err = c.Delete(ctx, lost)
		require.ErrorIs(t, err, rpctypes.ErrNoLeader)
		_, err = c.Put(ctx, healthy, "v")
		require.NoError(t, err)
	}
	for _, w := range continuing {
		require.EqualValues(t, len(clients), take(t, w, len(clients))[len(clients)-1].Kv.Version)
	}
	_, err := meta.Get(ctx, lost)
	require.ErrorIs(t, err, rpctypes.ErrNoLeader)
	var named *metaetcd.MemberError
	require.ErrorAs(t, err, &named)
	require.Equal(t, cluster.Members[1].Name(), named.Member)

	cluster.Members[1].Heal()
	put(t, meta, lost, "accepted")
	for _, w := range waiting {
		require.Equal(t, "accepted", string(take(t, w, 1)[0].Kv.Value))
	}
}

// TestEveryRejectedWatchReturns checks that clientv3 survives the rejection of new
// watches, be it followed by another rejection or by the end of the stream. A
// deadlock there would block all later watches of the client, so it is tried on
// many streams.
func TestEveryRejectedWatchReturns(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	const streams, mostWatches, attempts = 60, 3, 3
	cluster := newCluster(t, 2)
	cfg := cluster.Config()
	meta := open(t, cfg)
	cfg.AwayTimeout = time.Second
	clients := map[string]clientv3.Watcher{"library": meta, "AwayTimeout": open(t, cfg), "gRPC": serve(t, meta)}
	lost := keyOn(t, cluster, 1, "k")
	ctx := clientv3.WithRequireLeader(within(t, waitTimeout))
	waiting := meta.Watch(ctx, lost)
	cluster.Members[1].Cut()
	defer cluster.Members[1].Heal()
	resp := takeResponse(t, waiting)
	require.Equal(t, rpctypes.ErrNoLeader, resp.Err())

	var watching sync.WaitGroup
	for name, client := range clients {
		for i := range streams {
			stream := metadata.AppendToOutgoingContext(ctx, "stream", strconv.Itoa(i)) // clientv3 has one for each set of metadata.
			for range 1 + i%mostWatches {
				watching.Go(func() {
					for range attempts {
						if !assert.ErrorIs(t, endOf(client.Watch(stream, lost)), rpctypes.ErrNoLeader, "%s, stream %d", name, i) {
							return
						}
					}
				})
			}
		}
	}
	watching.Wait()
}

// TestOneWatchOutlivesManyWithoutALeader has clientv3 resume them in any order.
func TestOneWatchOutlivesManyWithoutALeader(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := newCluster(t, 2)
	meta := cluster.Client(t)
	healthy, lost := keyOn(t, cluster, 0, "k"), keyOn(t, cluster, 1, "k")
	ctx := clientv3.WithRequireLeader(within(t, waitTimeout))
	var ending sync.WaitGroup
	var continuing []clientv3.WatchChan
	for _, c := range []clientv3.Watcher{meta, serve(t, meta)} {
		for range 200 {
			w := c.Watch(ctx, lost)
			ending.Go(func() { assert.Equal(t, rpctypes.ErrNoLeader, endOf(w)) })
		}
		continuing = append(continuing, c.Watch(ctx, healthy))
	}

	cluster.Members[1].Cut()
	defer cluster.Members[1].Heal()
	ending.Wait()
	put(t, meta, healthy, "v")
	for _, w := range continuing {
		require.Equal(t, "v", string(take(t, w, 1)[0].Kv.Value))
	}
}

// TestRequireLeaderKeepAlive checks that only the keep-alives that require a
// leader end while the coordinator is unavailable.
func TestRequireLeaderKeepAlive(t *testing.T) {
	tier.Set(t, tier.CI)
	t.Parallel()
	cluster := newCluster(t, 1)
	meta := cluster.Client(t)
	ctx := within(t, waitTimeout)
	var ending, continuing []<-chan *clientv3.LeaseKeepAliveResponse
	for _, l := range []clientv3.Lease{meta, installed(t, cluster, meta), serve(t, meta)} {
		required, err := l.KeepAlive(clientv3.WithRequireLeader(ctx), grant(t, l, 3600))
		require.NoError(t, err)
		plain, err := l.KeepAlive(ctx, grant(t, l, 3600))
		require.NoError(t, err)
		require.NotNil(t, <-required)
		require.NotNil(t, <-plain)
		ending, continuing = append(ending, required), append(continuing, plain)
	}

	cluster.Coordinator.Cut()
	defer cluster.Coordinator.Heal()
	for _, c := range ending {
		require.Nil(t, <-c)
	}
	require.NoError(t, ctx.Err())
	for _, c := range continuing {
		select {
		case <-c:
			t.Error("a keep-alive ended that requires no leader")
		default:
		}
	}
	_, err := meta.Grant(clientv3.WithRequireLeader(ctx), 60)
	require.ErrorIs(t, err, rpctypes.ErrNoLeader)
}
