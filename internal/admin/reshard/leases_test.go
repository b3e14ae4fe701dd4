package reshard_test

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// putLeased attaches some keys to a new lease.
func (n *node) putLeased(prefix string, keys int) clientv3.LeaseID {
	lease, err := n.Grant(n.f.bounded(), 3600)
	require.NoError(n.f.t, err)
	for i := range keys {
		_, err = n.Put(n.f.bounded(), fmt.Sprint(prefix, i), "", clientv3.WithLease(lease.ID))
		require.NoError(n.f.t, err)
	}
	return lease.ID
}

// Copies arrive after their lease has ended, and a range delete removes them before
// the mover looks again.
func TestALateCopyLeavesNoLeaseEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash", "birch"))
		n := f.open()
		id := n.putLeased("/key/", 4)
		entries := format.AttachedKey(int64(id), nil)
		var late atomic.Bool
		mover := f.openVia(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			sent, _ := proto.Marshal(req)
			if !putsKey(req, format.KeyMove) || !bytes.Contains(sent, entries) || late.Swap(true) {
				return do()
			}
			_, err := n.Revoke(f.bounded(), id)
			assert.NoError(t, err)
			_, err = n.TimeToLive(f.bounded(), id) // waits until the records are gone too
			assert.NoError(t, err)
			_, err = n.Put(f.bounded(), "/key/other", "")
			assert.NoError(t, err)
			resp, doErr := do()
			_, err = n.Delete(f.bounded(), "/key/", clientv3.WithPrefix())
			assert.NoError(t, err)
			time.Sleep(100 * time.Millisecond) // until both members have applied it
			assert.Zero(t, countKeys(f.etcd("birch"), "/key/"))
			assert.Positive(t, countKeys(f.etcd("birch"), string(entries)))
			return resp, doErr
		})
		require.NoError(t, mover.reshard(layout("birch")))
		require.True(t, late.Load())
		require.Zero(t, countKeys(f.etcd("birch"), string(entries)))
	})
}

// A reaper has marked the lease dead and died. No engine lives as long as a process
// yields to that one.
func TestLeasesEndWhileMovesFollowEachOther(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash", "birch"))
		n := f.open()
		id := n.putLeased("/key/", 4)
		require.NoError(t, n.Close()) // It knows that the lease is young, and would wait longer.
		n = f.open()
		key := format.LeaseKey(int64(id))
		rec, err := format.ParseLease(f.etcd("ash").Get(string(key)))
		require.NoError(t, err)
		require.True(t, f.coordinator.Expire(rec.Grant))
		rec.Dead = true
		etcdfake.Seed(t, f.etcd("ash"), key, rec.Encode())
		for began, i := time.Now(), 0; countKeys(f.etcd("ash"), "/key/")+countKeys(f.etcd("birch"), "/key/") > 0; i++ {
			require.Less(t, time.Since(began), 4*time.Second)
			to := layout("ash", "birch")
			to.Sharding.Segments = 1 - i%2
			require.NoError(t, n.Reshard(f.bounded(), to, metaetcd.Rebalance{}))
		}
	})
}

func TestWritesDoNotWaitForTimersAfterAWipe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const leases, sentinels = 300, clock.Prefix + "lease/"
		f := newFleet(t, layout("ash", "birch"))
		var wiped atomic.Bool
		grants := make(chan struct{})
		release := sync.OnceFunc(func() { close(grants) })
		defer release()
		n, err := f.tryOpen(network(t), func(cfg *metaetcd.Config) {
			cfg.Coordinator = f.dialWith(f.coordinator, func(req, _ any, invoke func() error) error {
				if grant, _ := req.(*pb.LeaseGrantRequest); grant.GetTTL() == 3600 && wiped.Load() {
					<-grants
				}
				return invoke()
			})
		})
		require.NoError(t, err)
		id := n.putLeased("/key/", 4)
		n.grant(leases - 1)

		// Every release reaps a lease that lacks its sentinel once the clock exists.
		var restored, beforeClock atomic.Int64
		f.coordinator.Watch(func(_ int64, events []*mvccpb.Event) {
			for _, e := range events {
				if bytes.HasPrefix(e.Kv.Key, []byte(sentinels)) {
					restored.Add(1)
				} else if string(e.Kv.Key) == clock.Prefix+"clock/epoch" {
					beforeClock.Store(restored.Load())
				}
			}
		})
		wiped.Store(true)
		f.coordinator.Wipe()
		began := time.Now()
		_, err = n.Put(f.bounded(), "/key/4", "", clientv3.WithLease(id))
		require.NoError(t, err)
		require.Less(t, time.Since(began), 200*time.Millisecond)
		require.EqualValues(t, leases, beforeClock.Load())

		renewed := make(chan error, 1)
		go func() {
			_, err := n.KeepAliveOnce(f.bounded(), id)
			renewed <- err
		}()
		time.Sleep(2 * time.Second)
		release()
		require.NoError(t, <-renewed)
		time.Sleep(time.Second)
		require.Equal(t, leases, countKeys(f.coordinator, sentinels))
		require.False(t, slices.ContainsFunc(f.coordinator.Keys(), func(key string) bool {
			return bytes.HasPrefix([]byte(key), []byte(sentinels)) && f.coordinator.LeaseOf(key) == 0
		}))
		require.Equal(t, 5, countKeys(f.etcd("ash"), "/key/")+countKeys(f.etcd("birch"), "/key/"))
	})
}

// dialWith returns a client whose unary calls of all services pass through via.
func (f *fleet) dialWith(s *etcdfake.Server, via func(req, reply any, invoke func() error) error) *clientv3.Client {
	cli, stop, err := s.Dial(network(f.t), grpc.WithChainUnaryInterceptor(
		func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			return via(req, reply, func() error { return invoke(ctx, method, req, reply, cc, opts...) })
		}))
	require.NoError(f.t, err)
	f.t.Cleanup(stop)
	return cli
}
