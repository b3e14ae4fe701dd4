package faults

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

// TestTheHolderNeedsNoCoordinator: with the coordinator down, the process that holds the clock puts, gets, lists, watches and makes transactions
// across members. Keys are attached to leases that there are. Grants and renewals wait for the coordinator.
func TestTheHolderNeedsNoCoordinator(t *testing.T) {
	b := newBench(t, 1)
	p, c := b.processes[0], b.cluster.Coordinator
	ctx, cancel := context.WithTimeout(t.Context(), workload.Patience)
	defer cancel()
	lease, err := p.meta.Grant(ctx, 3600)
	require.NoError(t, err)
	p.Work(b.load())
	holds := func() bool { return p.metric("metaetcd_clock_held") == 1 }
	for {
		require.Eventually(t, holds, workload.Patience, pace)
		if c.Stop(); holds() { // else it was given back just before, as when a member is slow
			break
		}
		c.Start()
	}

	key, other := b.groups[0][0]+"held", b.groups[1][0]+"held"
	events := p.meta.Watch(ctx, key)
	rev, err := p.Put(ctx, key)
	require.NoError(t, err)
	require.Equal(t, rev, (<-events).Events[0].Kv.ModRevision)
	require.NoError(t, p.PutBoth(ctx, key, other))
	require.NoError(t, p.List(ctx, 0))

	leased := &workload.Write{Client: p.Name, Effects: []workload.Effect{{Key: key, Value: b.run.Value(p.Name)}}}
	resp, err := p.meta.Put(ctx, key, leased.Effects[0].Value, clientv3.WithLease(lease.ID))
	require.NoError(t, err)
	leased.Rev = resp.Header.Revision
	b.run.Record(leased)
	for _, waits := range []func(ctx context.Context) error{
		func(ctx context.Context) error { _, err := p.meta.Grant(ctx, 60); return err },
		func(ctx context.Context) error { _, err := p.meta.KeepAliveOnce(ctx, lease.ID); return err },
	} {
		soon, cancel := context.WithTimeout(ctx, time.Second)
		require.ErrorIs(t, waits(soon), context.DeadlineExceeded)
		cancel()
	}
	kv, err := p.Get(ctx, key)
	require.NoError(t, err)
	require.EqualValues(t, lease.ID, kv.Lease)

	c.Start()
	_, err = p.meta.KeepAliveOnce(ctx, lease.ID)
	require.NoError(t, err)
	b.finish()
}
