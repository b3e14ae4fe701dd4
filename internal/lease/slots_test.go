package lease

import (
	"bytes"
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// No delete returns, so the counts are those of the reaps that run at once.
func TestSmallLeasesAreReapedTogetherAndPassLargeOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const large, small = maxConcurrentReaps + 5, 200
		w := newLeaseHarness(t, 2)
		var deleting atomic.Int64
		l := w.open(nil, func(cfg *Config) {
			cfg.Delete = func(ctx context.Context, _ []Attached) (int64, error) {
				deleting.Add(1)
				<-ctx.Done()
				return 0, ctx.Err()
			}
		})
		l.Run()
		expire := func(leases, keys int) {
			for range leases {
				id, _, err := l.Grant(t.Context(), 0, 3600)
				require.NoError(t, err)
				for i := range keys {
					w.attach(i%2, fmt.Sprint(id, "/", i), id)
				}
				rec, _ := l.Cache().Live(id)
				w.timers.expire(rec.Grant)
			}
			time.Sleep(2 * reconcileInterval)
		}
		expire(large, smallLeaseKeys+1)
		require.EqualValues(t, maxConcurrentReaps, deleting.Swap(0))
		expire(small, 1)
		require.EqualValues(t, small, deleting.Load())
	})
}

func TestRetriesOnAFullMemberTakeNoSmallSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLeaseHarness(t, 1).open(nil)
		require.True(t, l.slots.anySize.TryAcquire(maxConcurrentReaps))
		time.AfterFunc(time.Second, func() { l.slots.anySize.Release(1) })
		slot, err := l.acquireSlot(t.Context(), 7, fullError{rpctypes.ErrGRPCNoSpace})
		require.NoError(t, err)
		require.Same(t, l.slots.anySize, slot)
	})
}

func TestAShortOutageMakesNoLeaseSmall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, flaky := flakyMembers(2)
		l := w.open(nil, flaky)
		for i := range smallLeaseKeys + 1 {
			w.attach(1, fmt.Sprint("key", i), 7)
		}
		for id, small := range map[int64]bool{7: false, 8: true} {
			members[1].hang()
			members[1].markUnavailable()
			time.AfterFunc(100*time.Millisecond, members[1].heal)
			require.Equal(t, small, l.isSmall(t.Context(), id))
		}
	})
}

// Another process marks the lease dead while this one waits for a slot, and dies.
func TestReaperYieldsAfterWaitingForASlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 1)
		l := w.open(nil)
		w.follow(l)
		require.True(t, l.slots.anySize.TryAcquire(maxConcurrentReaps))
		require.True(t, l.slots.small.TryAcquire(maxSmallReaps))
		granting(t, l)(7)
		rec, _ := l.Cache().Live(7)
		w.timers.expire(rec.Grant)
		l.schedule(grant{7, rec.Grant})
		time.Sleep(time.Minute)

		etcdfake.Seed(t, w.members[0], format.LeaseKey(7), deadRecord(rec).Encode())
		l.slots.small.Release(1)
		time.Sleep(yieldDelay / 2)
		require.Equal(t, 1, w.records(7))
		time.Sleep(yieldDelay)
		require.Zero(t, w.records(7))
	})
}

// Transactions have locked keys on one member, and the member that decides them is down.
func TestReapsOfLockedKeysDoNotKeepTheirSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, flaky := flakyMembers(2)
		l := w.open(nil, flaky, func(cfg *Config) {
			cfg.Delete = func(ctx context.Context, keys []Attached) (int64, error) {
				if bytes.HasPrefix(keys[0].Key, []byte("locked")) {
					<-ctx.Done()
					return 0, ctx.Err()
				}
				return 1, w.remove(keys)
			}
		})
		members[1].hang()
		members[1].markUnavailable()
		expire := func(prefix string) {
			id, _, err := l.Grant(t.Context(), 0, 3600)
			require.NoError(t, err)
			for i := range smallLeaseKeys + 1 {
				w.attach(0, fmt.Sprint(prefix, "/", i), id)
			}
			w.timers.expire(w.timerOf(id))
			l.sentinelDeleted(id)
		}
		for i := range maxConcurrentReaps {
			expire(fmt.Sprint("locked", i))
		}
		time.Sleep(time.Minute)
		expire("free")
		time.Sleep(time.Minute)
		require.Nil(t, w.members[0].Get("free/0"))
	})
}
