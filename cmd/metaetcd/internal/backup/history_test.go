package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/metaetcdtest"
)

// writeAtRandom makes one change. Some keys are prefixes of others, and continue
// with byte 0.
func writeAtRandom(ctx context.Context, random *rand.Rand, cli *metaetcd.Client, keys int) (err error) {
	key := func(i int) string { return fmt.Sprintf("/%d/%d", i%7, i/14) + "\x00"[:i/7%2] }
	some, value := random.Perm(keys)[:4], fmt.Sprint(random.Int())
	switch random.IntN(10) {
	case 0:
		_, err = cli.Delete(ctx, key(some[0]), clientv3.WithRange(key(some[0]+1)))
	case 1, 2, 3:
		_, err = cli.Txn(ctx).Then(
			clientv3.OpPut(key(some[0]), value), clientv3.OpPut(key(some[1]), ""), clientv3.OpDelete(key(some[2])),
		).Commit()
	case 4, 5:
		lease, err := cli.Grant(ctx, 3600)
		if err != nil {
			return err
		}
		leased := clientv3.WithLease(lease.ID)
		_, err = cli.Txn(ctx).Then(
			clientv3.OpPut(key(some[0]), value, leased), clientv3.OpPut(key(some[1]), value, leased),
		).Commit()
		if err == nil && random.IntN(2) == 0 {
			_, err = cli.Revoke(ctx, lease.ID)
		}
		return err
	default:
		_, err = cli.Put(ctx, key(some[0]), value)
	}
	return err
}

// Three processes write while runs are killed, overlap and take snapshots, and
// while a member joins.
func TestRestoreEqualsTheListAtEachRevision(t *testing.T) {
	tier.Set(t, tier.CI)
	opts, keyCount, writes := []metaetcdtest.Option{metaetcdtest.WithUnsafeNoFsync()}, 140, int64(40)
	long := tier.AtNight()
	if long {
		opts, keyCount, writes = append(opts, metaetcdtest.WithSecurity(), metaetcdtest.WithServers(3)), 1400, 100
	}
	cluster := metaetcdtest.New(t, 2, opts...)
	s := &site{t: t, config: cluster.Config, target: newMemory()}
	reader := s.client()
	if long {
		for _, m := range cluster.Members {
			m.Delay(10 * time.Millisecond)
		}
	}

	var written atomic.Int64
	var finished atomic.Bool
	writers, ctx := errgroup.WithContext(t.Context())
	for range 3 {
		cli := s.client()
		writers.Go(func() (err error) {
			for ; err == nil && !finished.Load(); written.Add(1) {
				err = writeAtRandom(ctx, seed.Rand(t), cli, keyCount)
			}
			return err
		})
	}
	writeOn := func() int64 {
		before := written.Load()
		for n := range writes { // One wait for all would demand a rate.
			eventually(t, "the writers have gone on", func() bool { return written.Load() > before+n || ctx.Err() != nil })
		}
		revision, err := reader.Revision(t.Context())
		require.NoError(t, err)
		return revision
	}
	often := func(cfg *Config) { cfg.SnapshotInterval = 200 * time.Millisecond }

	first := s.start(often)
	first.reach(writeOn())
	eventually(t, "the segments have reached a snapshot", func() bool {
		return slices.ContainsFunc(s.spans(), func(s *span) bool { return s.tip() != nil })
	})
	writeOn()
	first.kill()
	writeOn()
	second, third := s.start(often), s.start()
	second.reach(writeOn())
	third.reach(writeOn())
	members := []metaetcd.Member{{Name: cluster.Members[0].Name()}, {Name: cluster.Members[1].Name()}}
	spare := cluster.Spare()
	members = append(members, metaetcd.Member{Name: spare.Name(), Client: spare.Client(t)})
	move(t, reader, metaetcd.Layout{Members: members})
	second.reach(writeOn())
	second.kill()
	writeOn()
	finished.Store(true)
	require.NoError(t, writers.Wait())
	last := s.put(reader, "/last", "")
	third.stop()

	require.Equal(t, keys(t, reader, 0), keys(t, restore(t, s.target, Point{}), 0))
	require.NoError(t, verify(t, s.target))
	begin := last
	for _, span := range s.spans() {
		require.Equal(t, s.spans()[0].chain.name, span.chain.name, "a run has not continued the chain")
		begin = min(begin, span.first().revision)
	}
	for range 50 {
		revision := begin + seed.N(t, last-begin+1)
		restored := restore(t, s.target, Point{Revision: revision})
		require.Equal(t, keys(t, reader, revision), keys(t, restored, revision), "at revision %d", revision)
		leases := ttls(t, restored)
		for kv, err := range snapshot.Pairs(t.Context(), restored, 0) {
			require.NoError(t, err)
			require.True(t, kv.Lease == 0 || leases[clientv3.LeaseID(kv.Lease)] > 0, "%q has lost its lease", kv.Key)
		}
	}

	// Everything is deleted, and comes back.
	contents := func() (all []string) {
		for kv, err := range snapshot.Pairs(t.Context(), reader, 0) {
			require.NoError(t, err)
			all = append(all, fmt.Sprintf("%q=%q lease %x", kv.Key, kv.Value, kv.Lease))
		}
		return all
	}
	want := contents()
	_, err := reader.Delete(t.Context(), "/", clientv3.WithPrefix())
	require.NoError(t, err)
	require.NoError(t, PutBack(t.Context(), reader, restore(t, s.target, Point{}), PutBackOptions{Out: io.Discard, Timeout: waitTimeout}))
	require.Equal(t, want, contents())
}

// move reshards. It retries after ErrMoveTooSlow, which a busy machine can cause.
func move(t *testing.T, cli *metaetcd.Client, to metaetcd.Layout) {
	t.Helper()
	const attempts = 5
	var err error
	for range attempts {
		if err = cli.Reshard(t.Context(), to, metaetcd.Rebalance{}); !errors.Is(err, metaetcd.ErrMoveTooSlow) {
			break
		}
		t.Log(err)
	}
	require.NoError(t, err)
}
