package releases_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/release"
)

// Today's process creates the clock before the timers. The released one does not
// know that, and must neither reap such a lease nor fail a request for it.
func TestWipedCoordinatorBesideARelease(t *testing.T) {
	tier.Set(t, tier.Long)
	const leases, kept, keptTTL = 50_000, 20, 30
	s := newSite(t, 0)
	today := s.Client(t)
	old := s.startProxy(release.Export(t, release.V0_3).Program(t, "testdata/proxy"))
	require.NoError(t, load.Each(s.ctx, 512, leases-kept, func(ctx context.Context, _ int) error {
		_, err := today.Grant(ctx, 3600)
		return err
	}))
	attach := func(key string, ttl int64) clientv3.LeaseID {
		lease, err := today.Grant(s.ctx, ttl)
		require.NoError(t, err)
		_, err = today.Put(s.ctx, key, "", clientv3.WithLease(lease.ID))
		require.NoError(t, err)
		return lease.ID
	}
	var renewals []<-chan *clientv3.LeaseKeepAliveResponse
	for i := range kept {
		renewed, err := []clientv3.Lease{today, old}[i%2].KeepAlive(s.ctx, attach(fmt.Sprint("kept/", i), keptTTL))
		require.NoError(t, err)
		renewals = append(renewals, renewed)
	}
	for _, renewed := range renewals {
		require.NotNil(t, <-renewed) // clientv3 waits only five seconds for the first response
	}
	revoked := attach("revoked", 7200) // its timer comes last
	attach("expiring", 10)
	deletes := old.Watch(s.ctx, "", clientv3.WithPrefix(), clientv3.WithFilterPut(), clientv3.WithCreatedNotify())
	require.True(t, (<-deletes).Created)

	_, err := old.Put(s.ctx, "other", "") // A process that holds the clock would write anyway.
	require.NoError(t, err)
	s.Coordinator.Stop()
	s.Coordinator.Wipe()
	s.Coordinator.Start()
	began := time.Now()
	for i, kv := range []clientv3.KV{today, old} {
		_, err := kv.Put(s.ctx, "other", "")
		require.NoError(t, err)
		t.Logf("%s writes after %v", []string{"today's process", "the release"}[i], time.Since(began))
	}
	_, err = old.Revoke(s.ctx, revoked)
	require.NoError(t, err)
	t.Logf("the release has revoked a lease after %v", time.Since(began))

	var deleted []string
	for len(deleted) < 2 {
		resp, ok := <-deletes
		require.True(t, ok)
		for _, e := range resp.Events {
			deleted = append(deleted, string(e.Kv.Key))
		}
	}
	require.ElementsMatch(t, []string{"revoked", "expiring"}, deleted)
	coordinator := s.Coordinator.DirectClient(t)
	for timerless := true; timerless; time.Sleep(100 * time.Millisecond) {
		resp, err := coordinator.Get(s.ctx, clock.Prefix+"lease/", clientv3.WithPrefix())
		require.NoError(t, err)
		require.Len(t, resp.Kvs, leases)
		timerless = slices.ContainsFunc(resp.Kvs, func(kv *mvccpb.KeyValue) bool { return kv.Lease == 0 })
	}
	for _, renewed := range renewals {
		for len(renewed) > 0 {
			<-renewed
		}
	}
	for i, renewed := range renewals {
		require.NotNil(t, <-renewed, "keep-alive %d has ended", i)
	}
	resp, err := today.Get(s.ctx, "kept/", clientv3.WithPrefix(), clientv3.WithCountOnly())
	require.NoError(t, err)
	require.EqualValues(t, kept, resp.Count)
}
