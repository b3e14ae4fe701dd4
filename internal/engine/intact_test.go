package engine_test

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/damage"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// A follower that lags may still show a starting process the strays of a move.
func TestStraysOnALaggingFollowerAreNoDamage(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		require.NoError(t, p.open().Close())
		stale := p.restored(p.a.Save())
		s.direct(stale, kvtest.Put("b/stray", format.Header{Stamp: 1, Create: 1}.Value(nil)))
		var lagging atomic.Bool
		lagging.Store(true)
		s.Intercept(p.a, func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if r, ok := req.(*pb.RangeRequest); ok && r.Serializable && r.Revision == 0 && lagging.Load() {
				return stale.Client(nil).Range(ctx, r)
			}
			return do()
		})
		o := p.observe()
		lagging.Store(false)
		s.put(o.Client, "a/k", "v")
		require.Empty(t, o.alarms())
	})
}

// Nothing that is part of normal operation counts as damage, for a process that runs
// meanwhile or for one that has only the witnesses from before.
func TestNoFalseAlarm(t *testing.T) {
	tier.Set(t, tier.CI)
	for name, event := range map[string]func(p *pair, c *metaetcd.Client){
		"restart": func(p *pair, _ *metaetcd.Client) { p.restartA(p.a) },
		"direct compaction": func(p *pair, _ *metaetcd.Client) {
			compactDirectly(p.t, p.a)
			p.restartA(p.a)
		},
		"a complete snapshot with a bumped revision": func(p *pair, _ *metaetcd.Client) {
			etcd := p.restored(p.a.Save())
			etcd.Bump(1_000_000)
			p.restartA(etcd)
		},
		"a lagging follower": func(p *pair, c *metaetcd.Client) {
			stale := p.restored(p.a.Save()).Client(nil)
			p.put(c, "a/k", "newer")
			p.Intercept(p.a, func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				if r, ok := req.(*pb.RangeRequest); ok && r.Serializable && r.Revision == 0 {
					return stale.Range(ctx, r)
				}
				return do()
			})
			p.restartA(p.a)
		},
		"a wiped coordinator": func(p *pair, _ *metaetcd.Client) { p.coordinator.Wipe() },
		"a restart without the coordinator": func(p *pair, _ *metaetcd.Client) {
			p.coordinator.SetDown(true)
			p.restartA(p.a)
			time.Sleep(10 * time.Second)
			p.coordinator.SetDown(false)
		},
		"moves": func(p *pair, c *metaetcd.Client) {
			for i := range 20 {
				p.put(c, fmt.Sprint("k", i), "v")
			}
			p.start(3, "ours-d0")
			added := metaetcd.Member{Name: "d", Client: p.client("ours-d0")}
			require.NoError(p.t, c.AddMember(p.within(time.Minute), added, metaetcd.Rebalance{}))
			require.NoError(p.t, c.RemoveMember(p.within(time.Minute), "d", metaetcd.Rebalance{}))
		},
	} {
		t.Run(name, func(t *testing.T) {
			onSite(t, func(t *testing.T, s *site) {
				p := s.newPair("ours", 3)
				running := p.observe()
				p.withHistory(running.Client)
				time.Sleep(2 * time.Second)
				witnesses, err := s.client("ours-c0").Get(t.Context(), damage.Prefix, clientv3.WithPrefix())
				require.NoError(t, err)
				require.Len(t, witnesses.Kvs, 2)

				event(p, running.Client)
				lease, err := running.Grant(s.within(time.Minute), 60)
				require.NoError(t, err)
				_, err = running.Txn(s.within(time.Minute)).Then(
					clientv3.OpPut("a/k", "v", clientv3.WithLease(lease.ID)), clientv3.OpDelete("b/", clientv3.WithPrefix())).Commit()
				require.NoError(t, err)
				_, err = running.Revoke(s.within(time.Minute), lease.ID)
				require.NoError(t, err)
				s.awaitHealthy(running.Client)
				require.NoError(t, running.Close())
				require.Empty(t, running.alarms())

				// Processes of earlier releases raise no witness.
				for _, kv := range witnesses.Kvs {
					s.direct(p.coordinator, kvtest.Put(kv.Key, kv.Value))
				}
				require.Nil(t, p.judge("a"))
				later := p.observe()
				time.Sleep(5 * time.Second)
				require.NoError(t, later.Health(s.within(time.Minute)))
				require.Empty(t, later.alarms())
			})
		})
	}
}

// Witnesses allocate no stamp, leave a held clock held, and are written only when a
// member has changed.
func TestWitnessesLeaveTheClockAlone(t *testing.T) {
	onSite(t, func(t *testing.T, s *site) {
		p := s.newPair("ours", 1)
		holder := p.open()
		inspect := func() clock.Inspection {
			found, err := clock.Inspect(t.Context(), p.coordinator.Client(nil), 0)
			require.NoError(t, err)
			return found
		}
		witnesses := func() map[int]damage.Witness {
			time.Sleep(5 * time.Second)
			all, err := damage.ReadWitnesses(t.Context(), p.coordinator.Client(nil), inspect().Cluster)
			require.NoError(t, err)
			return all
		}
		var last int64
		for !inspect().Held {
			last = s.put(holder, "a/k", "v")
			time.Sleep(10 * time.Millisecond)
		}
		held := inspect()
		for range 100 {
			time.Sleep(30 * time.Millisecond)
			last++
			require.Equal(t, last, s.put(holder, "a/k", "v"))
			require.Equal(t, held, inspect())
		}
		idle := witnesses()
		require.Equal(t, last, idle[1].Highest)
		require.Equal(t, p.a.Revision(), idle[1].Revision)
		require.Equal(t, idle, witnesses())
	})
}
