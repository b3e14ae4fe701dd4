package faults

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sync/errgroup"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/phase"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

// requestContext returns a context for a request that must succeed.
func requestContext(t *testing.T) context.Context {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), workload.Timeout)
	t.Cleanup(cancel)
	return ctx
}

// TestRangeDeleteWhileMemberUnavailable checks that a range delete that waits
// for one member does not block the others.
func TestRangeDeleteWhileMemberUnavailable(t *testing.T) {
	tier.Set(t, tier.CI)
	b := newFixture(t, 2)
	healthy, lost := b.groups[0][0]+"k0", b.cluster.Members[members-1]
	locked := make(chan struct{})
	var locks atomic.Int32
	changes := b.cluster.Members[0].DirectClient(t).Watch(t.Context(), format.KeyLock)
	go func() {
		for resp := range changes {
			for _, ev := range resp.Events {
				if phase.IsLocked(ev.Kv.Value) && locks.Add(1) == 1 {
					close(locked)
				}
			}
		}
	}()

	// The member fails only once the delete takes its locks. A process that
	// knows of the failure earlier waits without locking anything.
	fail := sync.OnceFunc(lost.Refuse)
	atLock := func(p phase.Phase) func() {
		if p == phase.Lock {
			fail()
		}
		return func() {}
	}
	b.processes[0].faults.around.Store(&atLock)
	var deleting errgroup.Group
	ctx := requestContext(t)
	deleting.Go(func() error {
		_, err := b.processes[0].meta.Delete(ctx, "g", clientv3.WithPrefix())
		return err
	})
	select {
	case <-locked:
	case <-ctx.Done():
		require.Fail(t, "the delete did not lock the first member")
	}
	for range 10 {
		for _, p := range b.processes {
			_, err := p.meta.Put(requestContext(t), healthy, "meanwhile")
			require.NoError(t, err)
		}
	}
	_, err := b.processes[0].meta.Txn(requestContext(t)).Then(clientv3.OpPut(healthy, "both"), clientv3.OpPut(b.groups[1][0]+"k0", "both")).Commit()
	require.NoError(t, err)
	time.Sleep(500 * time.Millisecond)
	require.LessOrEqual(t, locks.Load(), int32(2), "a healthy member was locked again and again")

	lost.Heal()
	require.NoError(t, deleting.Wait())
	resp, err := b.processes[1].meta.Get(requestContext(t), "g", clientv3.WithPrefix())
	require.NoError(t, err)
	require.Empty(t, resp.Kvs)
}

// TestPendingPartsDoNotBlockOtherTransactions checks that a transaction waits
// for an earlier one of its process only on members where that one has an
// unapplied part, and not even there while it can make progress elsewhere.
func TestPendingPartsDoNotBlockOtherTransactions(t *testing.T) {
	tier.Set(t, tier.CI)
	b := newFixture(t, 1)
	p := b.processes[0]
	var keys [members]string
	for m := range keys {
		keys[m] = b.groups[m][0] + "k0"
	}
	puts := func(value string, keys ...string) error {
		var ops []clientv3.Op
		for _, k := range keys {
			ops = append(ops, clientv3.OpPut(k, value))
		}
		_, err := p.meta.Txn(requestContext(t)).Then(ops...).Commit()
		return err
	}
	free := b.groups[2][1] + "k0"
	p.faults.blocked.Store(int32(phase.Part))
	require.NoError(t, puts("decided", keys[0], keys[1]))
	require.NoError(t, puts("decided, too", keys[0], keys[2]), "its members are free, or will be")
	var waiting errgroup.Group
	waiting.Go(func() error { return puts("waits", keys[:]...) })
	time.Sleep(10 * pace) // By then it usually has its turn on keys[0].
	require.NoError(t, puts("goes on", keys[0], free))

	p.faults.blocked.Store(int32(phase.Other))
	require.NoError(t, waiting.Wait())
	for _, k := range keys {
		resp, err := p.meta.Get(requestContext(t), k)
		require.NoError(t, err)
		require.Equal(t, "waits", string(resp.Kvs[0].Value))
	}
}
