package engine_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// A feed that compaction overtakes is replaced. Callers wait for the new one,
// and revisions do not go back.
func TestAFeedThatWasOvertakenIsReplaced(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		c, e := w.Cluster, w.Engine
		key := c.Key(0, 0)
		rev, before := fakemeta.Put(t, e, key, "v"), e.Feeds.Now()
		require.NotNil(t, before)

		// Break the stream and compact the member before it reopens.
		m := c.Members[0]
		m.SetDown(true)
		synctest.Wait()
		m.SetDown(false)
		fence := &pb.PutRequest{Key: []byte(format.KeyFence), Value: m.Get(format.KeyFence)}
		for range 3 {
			_, err := m.Client(nil).Put(t.Context(), fence)
			require.NoError(t, err)
		}
		_, err := m.Client(nil).Compact(t.Context(), &pb.CompactionRequest{Revision: m.Revision()})
		require.NoError(t, err)

		<-before.Done()
		require.ErrorIs(t, before.Err(), mergedlog.ErrOverrun)
		got := fakemeta.Get(t, e, key)
		require.Len(t, got.Kvs, 1)
		require.Equal(t, rev, got.Kvs[0].ModRevision)
		require.GreaterOrEqual(t, got.Header.Revision, rev)
		after := e.Feeds.Now()
		require.NotSame(t, before, after)
		require.NoError(t, after.Err())
		require.Greater(t, fakemeta.Put(t, e, key, "v"), rev)
		require.False(t, e.Stopper.Stopped())
	})
}

// A commit at a closed revision may be the coordinator's fault, so it stops the process.
func TestLateCommitStopsTheProcess(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		c, e := w.Cluster, w.Engine
		key := c.Key(0, 0)
		fakemeta.Put(t, e, key, "v")
		_, err := c.Members[0].Client(nil).Txn(t.Context(), kvtest.LateCommit())
		require.NoError(t, err)
		<-e.Stopper.Context().Done()
		require.ErrorIs(t, e.Stopper.Cause(), mergedlog.ErrClockBroken)
		synctest.Wait()

		sent := m0Revision(c)
		_, err = e.Writes.Do(t.Context(), kvtest.PutTxn(key, ""))
		require.ErrorIs(t, err, mergedlog.ErrClockBroken)
		_, err = e.Reads.Range(t.Context(), &pb.RangeRequest{Key: []byte(key)})
		require.ErrorIs(t, err, mergedlog.ErrClockBroken)
		time.Sleep(time.Minute)
		require.Equal(t, sent, m0Revision(c), "nothing is sent any more")
		e.Process.Close()
		require.ErrorIs(t, e.Stopper.Cause(), mergedlog.ErrClockBroken)
	})
}

func m0Revision(c *fakemeta.Cluster) int64 { return c.Members[0].Revision() }

// Open fails cleanly whichever request is rejected. It leaks no metrics and no
// goroutines, which synctest would detect.
func TestFailedOpenLeaksNothing(t *testing.T) {
	tier.Set(t, tier.CI)
	rejected := status.Error(codes.PermissionDenied, "rejected")
	for _, created := range []bool{false, true} {
		failures, opened := 0, false
		for allowed := int64(0); !opened; allowed++ {
			synctest.Test(t, func(t *testing.T) {
				c := fakemeta.New(t, 2)
				if created {
					c.Open().Process.Close()
				}
				passed := make(chan struct{}, allowed)
				gate := func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					select {
					case passed <- struct{}{}:
						return do()
					default:
						return nil, rejected
					}
				}
				for _, g := range append(c.Gates, c.Clock) {
					g.Set(gate)
				}
				reg := prometheus.NewRegistry()
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()
				e, err := c.TryOpen(ctx, reg)
				if err == nil {
					opened = true
					e.Process.Close()
				} else {
					failures++
					require.Nil(t, e)
					require.ErrorContains(t, err, "rejected")
				}
				left, err := reg.Gather()
				require.NoError(t, err)
				require.Empty(t, left)
			})
		}
		require.Greater(t, failures, 10, "topology, clock, leases, streams and fences ask for more")
	}
}

// A missing member may turn out to have lost its data during Open. Open reports
// that, even while it waits for the member to rebuild the clock.
func TestOpenFailsIfMissingMemberLostData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakemeta.New(t, 2)
		c.Open().Process.Close()
		thaw := c.Gates[1].Freeze(nil)
		time.AfterFunc(3050*time.Millisecond, func() { // Open proceeds without the member after 3s
			c.Coordinator.Wipe()
			c.Members[1].Wipe()
			thaw()
		})
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		_, err := c.TryOpen(ctx, nil)
		require.ErrorIs(t, err, topology.ErrLostMember)
		require.ErrorContains(t, err, "m1")
	})
}

// If one member rejects a compaction, the others are still compacted.
func TestCompactContinuesAfterMemberError(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		compacts := func(req proto.Message) bool {
			_, is := req.(*pb.CompactionRequest)
			return is
		}
		w.Gates[0].Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if compacts(req) {
				return nil, status.Error(codes.PermissionDenied, "rejected")
			}
			return do()
		})
		thaw := w.Gates[1].Freeze(compacts)
		time.AfterFunc(time.Second, thaw)
		rev := fakemeta.Put(t, w.Engine, w.Key(1, 0), "v")
		_, err := w.Compact(t.Context(), &pb.CompactionRequest{Revision: rev})
		require.ErrorContains(t, err, "rejected")
		require.Positive(t, w.Cluster.Members[1].Compacted())
	})
}
