package reshard_test

import (
	"bytes"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

// within returns a context for a step that must not wait for an outage.
func (f *fleet) within(d time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(f.t.Context(), d)
	f.t.Cleanup(cancel)
	return ctx
}

// The next engine cannot open while a member is down, but the leases' timers run.
func TestLeasesAreRenewedUntilTheNextEngineOpens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash", "birch"))
		a, b, birch := f.open(), f.open(), f.etcd("birch")
		lease, err := b.Grant(f.bounded(), 10)
		require.NoError(t, err)
		var failed atomic.Bool
		f.etcd("ash").Watch(func(_ int64, events []*mvccpb.Event) {
			if slices.ContainsFunc(events, func(e *mvccpb.Event) bool { return string(e.Kv.Key) == format.KeyTopology }) && !failed.Swap(true) {
				birch.SetDown(true)
			}
		})
		moved := make(chan error, 1)
		go func() { moved <- a.reshard(layout("ash")) }()
		time.Sleep(5 * time.Second)
		require.True(t, b.process.Now().Stopper.Stopped())

		renewed, err := b.KeepAliveOnce(f.within(time.Second), lease.ID)
		require.NoError(t, err)
		require.EqualValues(t, 10, renewed.TTL)
		birch.SetDown(false)
		require.NoError(t, <-moved)
	})
}

// The old engine's log stays open for a write in flight, but closes no further
// revision.
func TestReadsLeaveAnEngineThatWaitsForAWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash", "birch"))
		var held atomic.Bool
		mover := f.open()
		n, err := f.tryOpen(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if encoded, _ := proto.Marshal(req); etcdfake.Writes(req) && bytes.Contains(encoded, []byte("/held")) && !held.Swap(true) {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return network(t)(ctx, req, do)
		}, func(cfg *metaetcd.Config) { cfg.MemberTimeout = 30 * time.Second })
		require.NoError(t, err)
		written, read := make(chan error, 1), make(chan error, 2)
		go func() {
			_, err := n.Put(f.bounded(), "/held", "value")
			written <- err
		}()
		time.Sleep(100 * time.Millisecond)
		other := "/other"
		for slices.Equal(n.process.Now().Reads.MembersOf([]byte(other), nil), n.process.Now().Reads.MembersOf([]byte("/held"), nil)) {
			other += "x"
		}
		_, err = n.Put(f.bounded(), other, "above the held stamp")
		require.NoError(t, err)
		for _, opts := range [][]clientv3.OpOption{{clientv3.WithPrefix()}, {clientv3.WithPrefix(), clientv3.WithSerializable()}} {
			go func() {
				_, err := n.Get(f.within(5*time.Second), "/", opts...)
				read <- err
			}()
		}
		require.NoError(t, mover.reshard(layout("ash", "birch", "cedar")))
		require.NoError(t, <-read)
		require.NoError(t, <-read)

		require.NoError(t, <-written)
		got, err := mover.Get(f.bounded(), "/held")
		require.NoError(t, err)
		require.EqualValues(t, 1, got.Kvs[0].Version)
	})
}

func TestProcessRecoversOnceAMemberThatItCannotDialHasLeft(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash"))
		mover := f.open()
		n, err := f.tryOpen(network(t), func(cfg *metaetcd.Config) { cfg.Dial = nil })
		require.NoError(t, err)
		time.Sleep(time.Second)
		(&interruption{fleet: f}).expireRegistrations() // or the switch would wait for it
		require.NoError(t, mover.reshard(layout("ash", "birch")))
		_, err = n.Put(f.bounded(), "/key", "value")
		require.ErrorIs(t, err, metaetcd.ErrMissingMember)

		require.NoError(t, mover.reshard(layout("ash")))
		time.Sleep(2 * time.Second)
		_, err = n.Put(f.bounded(), "/key", "value")
		require.NoError(t, err)
	})
}

// The bubble fails the test if a goroutine of either engine is left.
func TestCloseWhileTheEngineIsReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFleet(t, layout("ash", "birch"))
		mover := f.open()
		var wg sync.WaitGroup
		for i, after := range []time.Duration{1, 10 * time.Millisecond, 30 * time.Millisecond, 70 * time.Millisecond} {
			n := f.open()
			watch, first := n.watchAll(0), n.process.Now()
			wg.Go(func() {
				var err error
				for err == nil {
					_, err = watch.Recv()
				}
				assert.ErrorContains(t, err, "closed")
			})
			wg.Go(func() {
				var err error
				for ; err == nil; time.Sleep(10 * time.Millisecond) {
					_, err = n.kvs.Txn(f.bounded(), kvtest.Txn(kvtest.Put(loadKey(i), "v"), kvtest.Put(loadKey(i+20), "v"), kvtest.Get("/", "0")))
				}
				assert.ErrorContains(t, err, "closed")
			})
			wg.Go(func() {
				<-first.Stopper.Context().Done()
				time.Sleep(seed.N(t, after))
				began := time.Now()
				assert.NoError(t, n.Close())
				assert.Less(t, time.Since(began), 3*time.Second)
			})
		}
		require.NoError(t, mover.reshard(layout("birch", "cedar")))
		wg.Wait()
	})
}
