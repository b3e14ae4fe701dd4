package lease

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// blindClock never notices a rollback by itself. It is rebuilt when it is discarded.
type blindClock struct {
	*leaseHarness
	lessor *Lessor

	mu       sync.Mutex
	rebuilds int64
}

func (c *blindClock) EpochGuard() (int64, []*pb.Compare) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return epoch + c.rebuilds, nil
}

func (c *blindClock) DiscardRestored(ctx context.Context, discarded int64, _ string, _ ...zap.Field) error {
	for _, m := range c.members {
		etcdfake.Seed(c.t, m, format.KeyFence, format.Pair(discarded+1, 0))
	}
	err := c.lessor.Restore(ctx, nil)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.rebuilds = discarded + 1 - epoch
	return err
}

// openBlind starts a process that knows the members' records.
func (w *leaseHarness) openBlind(adjust ...func(*Config)) (*Lessor, *blindClock) {
	c := &blindClock{leaseHarness: w}
	c.lessor = w.open(nil, append(adjust, func(cfg *Config) { cfg.Clock = c })...)
	w.follow(c.lessor)
	for i := range w.members {
		require.NoError(w.t, c.lessor.Load(w.t.Context(), i))
	}
	return c.lessor, c
}

// grantOf returns the grant of a lease on the first member.
func (w *leaseHarness) grantOf(id int64) int64 {
	rec, err := format.ParseLease(w.members[0].Get(string(format.LeaseKey(id))))
	require.NoError(w.t, err)
	return rec.Grant
}

func (w *leaseHarness) receipts() int {
	return len(slices.DeleteFunc(w.coordinator.Keys(), func(k string) bool { return !strings.HasPrefix(k, receiptPrefix) }))
}

// forget grants lease 7 with the key k, and rolls the coordinator back to before the grant.
// If reused is set, the copy has an earlier grant of the id.
func (w *leaseHarness) forget(reused bool) (forgotten int64) {
	granter := w.open(nil)
	defer granter.Close()
	if reused {
		granting(w.t, granter)(7)
	}
	saved := w.coordinator.Save()
	if reused {
		earlier := w.grantOf(7)
		revoking(w.t, granter, nil)(7)
		_, err := granter.startTimer(w.t.Context(), earlier, 3600)
		require.NoError(w.t, err)
	}
	granting(w.t, granter)(7)
	w.attach(0, "k", 7)
	forgotten = w.grantOf(7)
	w.timers.expire(forgotten)
	w.coordinator.Restore(saved)
	return forgotten
}

func TestAForgottenLeaseIsRestoredByAnyRequest(t *testing.T) {
	for name, first := range map[string]func(*testing.T, *Lessor){
		"the reaper": func(_ *testing.T, l *Lessor) {
			l.Run()
			time.Sleep(2 * reconcileInterval)
		},
		"a put": func(t *testing.T, l *Lessor) {
			dead, err := l.Dead(t.Context(), []int64{7}, []int{0})
			require.NoError(t, err)
			require.Empty(t, dead)
		},
		"Grant": func(t *testing.T, l *Lessor) {
			_, _, err := l.Grant(t.Context(), 7, 60)
			require.ErrorIs(t, err, rpctypes.ErrGRPCLeaseExist)
		},
		"TimeToLive": func(t *testing.T, l *Lessor) {
			left, _, _, err := l.TimeToLive(t.Context(), 7, false)
			require.NoError(t, err)
			require.EqualValues(t, 3600, left)
		},
		"GrantedTTLs": func(t *testing.T, l *Lessor) {
			ttls, err := l.GrantedTTLs(t.Context())
			require.NoError(t, err)
			require.Equal(t, map[int64]int64{7: 3600}, ttls)
		},
		"ReadHolders": func(t *testing.T, l *Lessor) {
			holders := []Holder{{Lease: 7}}
			require.NoError(t, l.ReadHolders(t.Context(), holders))
			require.NotZero(t, holders[0].Grant)
		},
	} {
		t.Run(name, func(t *testing.T) {
			for _, reused := range []bool{false, true} {
				synctest.Test(t, func(t *testing.T) {
					w := newLeaseHarness(t, 2)
					forgotten := w.forget(reused)
					l, clock := w.openBlind()
					first(t, l)
					require.NotNil(t, w.members[0].Get("k"))

					// The sentinel of the earlier grant may have answered the request.
					_, err := l.tryReap(t.Context(), grant{7, forgotten}, reapAlways)
					require.NoError(t, err)
					require.NotNil(t, w.members[0].Get("k"))
					require.Equal(t, liveRecord(forgotten, 3600).Encode(), w.coordinator.Get(string(sentinelKey(7))))

					require.NoError(t, l.restoreTimer(t.Context(), 7))
					w.timers.expire(forgotten)
					_, err = l.tryReap(t.Context(), grant{7, forgotten}, reapAlways)
					require.NoError(t, err)
					require.Nil(t, w.members[0].Get("k"), "the restored lease can end")
					require.EqualValues(t, 1, clock.rebuilds)
				})
			}
		})
	}
}

func TestRevokeEndsAForgottenLease(t *testing.T) {
	for _, reused := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			w := newLeaseHarness(t, 2)
			w.forget(reused)
			l, _ := w.openBlind()
			revoking(t, l, nil)(7)
			require.Nil(t, w.members[0].Get("k"))
			require.Zero(t, w.records(7))
		})
	}
}

// A rebuild could not finish, and would stop the writes to the other members.
func TestAForgottenLeaseWaitsForEveryMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		forgotten := w.forget(false)
		members, flaky := flakyMembers(2)
		l, clock := w.openBlind(flaky)
		members[1].hang()
		members[1].markUnavailable()
		out, err := l.tryReap(t.Context(), grant{7, forgotten}, reapAlways)
		require.NoError(t, err)
		require.Equal(t, stateMemberDown, out.state)
		require.Zero(t, clock.rebuilds)
		require.NotNil(t, w.members[0].Get("k"))
	})
}

// The copy has the sentinel on its temporary timer, which keep-alives do not renew.
func TestARenewedImportOutlivesARollback(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w, l := importLeases(t, 1)
		saved := w.coordinator.Save()
		rec, _ := l.cache.Live(1)
		require.NoError(t, l.adoptSentinel(t.Context(), 1, rec))
		w.coordinator.Restore(saved)
		require.NoError(t, l.reconcile(t.Context()))
		w.expireRemainders()
		require.Equal(t, 1, w.sentinels())
	})
}

func TestSweepsDeleteOnlyOldSpareReceipts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		l, _ := w.openBlind()
		addSpares := func(n int) {
			for range n {
				etcdfake.Seed(t, w.coordinator, receiptKey(newGrant()), nil)
			}
		}
		sweep := func(after time.Duration) int {
			time.Sleep(after)
			require.NoError(t, l.sweep(t.Context()))
			return w.receipts()
		}
		const alive, unreaped = 1, 2
		granting(t, l)(alive)
		granting(t, l)(unreaped)
		w.timers.expire(w.grantOf(unreaped))

		addSpares(minSwept)
		require.Equal(t, 2+minSwept, sweep(0), "their age is unknown")
		addSpares(10)
		require.Equal(t, 2+minSwept+10, sweep(sweepInterval/2), "they are too young")
		require.Equal(t, 2+10, sweep(sweepInterval/2))
		require.Equal(t, 2+10, sweep(sweepInterval), "they are too few")
		require.Contains(t, w.coordinator.Keys(), string(receiptKey(w.grantOf(alive))))
		require.Contains(t, w.coordinator.Keys(), string(receiptKey(w.grantOf(unreaped))))
	})
}

func TestSweepsGoOnDuringAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, flaky := flakyMembers(2)
		l, _ := w.openBlind(flaky)
		members[1].hang()
		members[1].markUnavailable()
		unknown := newGrant() // Its only record may be on the member that is down.
		etcdfake.Seed(t, w.coordinator, receiptKey(unknown), nil)
		for id := range int64(minSwept) {
			rec := deadRecord(liveRecord(newGrant(), 60))
			etcdfake.Seed(t, w.coordinator, receiptKey(rec.Grant), nil)
			etcdfake.Seed(t, w.members[0], format.LeaseKey(id), rec.Encode())
		}
		for range 2 {
			require.NoError(t, l.sweep(t.Context()))
			time.Sleep(sweepInterval)
		}
		require.Equal(t, 1, w.receipts())
		require.Contains(t, w.coordinator.Keys(), string(receiptKey(unknown)))
	})
}
