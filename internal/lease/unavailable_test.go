package lease

import (
	"context"
	"math"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// flakyMember is a member that can become unavailable.
type flakyMember struct {
	mu        sync.Mutex
	clients   []*member.Member // one for each lessor
	recovered chan struct{}
}

// hang blocks the member's requests. markUnavailable reports the outage to the
// lessor.
func (o *flakyMember) hang() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.recovered = make(chan struct{})
}

func (o *flakyMember) markUnavailable() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, m := range o.clients {
		m.MarkDown()
	}
}

func (o *flakyMember) heal() {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, m := range o.clients {
		m.MarkUp()
	}
	close(o.recovered)
}

func (o *flakyMember) await(ctx context.Context) error {
	o.mu.Lock()
	back := o.recovered
	o.mu.Unlock()
	select {
	case <-back:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// flakyMembers returns members and an option that makes a lessor use them.
func flakyMembers(members int) (all []*flakyMember, adjust func(*Config)) {
	for range members {
		o := &flakyMember{recovered: make(chan struct{})}
		o.heal()
		all = append(all, o)
	}
	return all, func(cfg *Config) {
		for i, m := range cfg.Members {
			kv := m.KV
			all[i].clients = append(all[i].clients, m)
			m.KV = txnKV{txn: func(ctx context.Context, req *pb.TxnRequest) (*pb.TxnResponse, error) {
				if err := all[i].await(ctx); err != nil {
					return nil, err
				}
				return kv.Txn(ctx, req)
			}}
		}
	}
}

// The available members get the record, and the unavailable one gets it when a
// key on it is attached. The lease survives if the coordinator loses its data
// before that.
func TestGrantWhileMemberIsUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 3)
		members, adjust := flakyMembers(3)
		l := w.open(nil, adjust)
		members[2].hang()
		time.AfterFunc(time.Second, members[2].markUnavailable)
		begun := time.Now()
		id, ttl, err := l.Grant(t.Context(), 0, 60)
		require.NoError(t, err)
		require.EqualValues(t, 60, ttl)
		require.Equal(t, syncutil.MinStraggle, time.Since(begun))
		time.Sleep(2 * requestTimeout)
		require.Equal(t, 2, w.records(id))
		require.Nil(t, w.members[2].Get(string(format.LeaseKey(id))))

		members[2].heal()
		live, err := l.allRecords(t.Context())
		require.NoError(t, err)
		require.Contains(t, live, id, "a rebuild of the coordinator must find the lease")
		dead, err := l.Dead(t.Context(), []int64{id}, []int{2})
		require.NoError(t, err)
		require.Empty(t, dead)
		require.Equal(t, 3, w.records(id))
	})
}

// A slow member gets its record after the grant has returned, unless the caller
// chose the ID.
func TestGrantWithASlowMember(t *testing.T) {
	for id, wait := range map[int64]time.Duration{0: syncutil.MinStraggle, 7: time.Second} {
		synctest.Test(t, func(t *testing.T) {
			w := newLeaseHarness(t, 2)
			members, adjust := flakyMembers(2)
			l := w.open(nil, adjust)
			for i := range w.members {
				require.NoError(t, l.Load(t.Context(), i))
			}
			members[1].hang()
			time.AfterFunc(time.Second, members[1].heal)
			begun := time.Now()
			id, _, err := l.Grant(t.Context(), id, 60)
			require.NoError(t, err)
			require.Equal(t, wait, time.Since(begun))
			_, confirmed := l.cache.Confirmed(0, id)
			require.True(t, confirmed, "the first put needs no request to the coordinator")
			time.Sleep(2 * time.Second)
			require.Equal(t, 2, w.records(id))
			_, confirmed = l.cache.Confirmed(1, id)
			require.True(t, confirmed)
		})
	}
}

// A record that an earlier grant of the ID left on an unavailable member is not
// mistaken for the later grant's.
func TestRegrantReplacesRecordOnUnavailableMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, adjust := flakyMembers(2)
		l := w.open(nil, adjust)
		for i := range w.members {
			require.NoError(t, l.Load(t.Context(), i))
		}
		makeUnavailable := func(i int) {
			members[i].hang()
			members[i].markUnavailable()
			time.AfterFunc(time.Minute, members[i].heal)
		}
		makeUnavailable(0)
		begun := time.Now()
		_, _, err := l.Grant(t.Context(), 7, 3600)
		require.NoError(t, err)
		require.Zero(t, time.Since(begun))
		require.Equal(t, 1, l.Cache().Count())
		time.Sleep(time.Hour)
		for g := range w.timers.ttl {
			w.timers.expire(g)
		}
		makeUnavailable(1)
		_, _, err = l.Grant(t.Context(), 7, 3600)
		require.NoError(t, err)
		require.Equal(t, w.members[0].Get(string(format.LeaseKey(7))), w.members[1].Get(string(format.LeaseKey(7))))
	})
}

// If a grant expires before it completes, the retry does not wait for an
// unavailable member that may have the first attempt's record.
func TestGrantExpiresWhileMemberIsUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, adjust := flakyMembers(2)
		l := w.open(nil, adjust)
		members[1].hang()
		time.AfterFunc(10*time.Second, members[1].markUnavailable)
		w.timers.granted = func(g int64) { time.AfterFunc(5*time.Second, func() { w.timers.expire(g) }) }
		begun := time.Now()
		id, _, err := l.Grant(t.Context(), 0, 5)
		require.NoError(t, err)
		require.Less(t, time.Since(begun), 11*time.Second)
		require.Equal(t, 1, w.records(id))
		require.Equal(t, 1, w.sentinels())
	})
}

// A grant waits for at least one member. Otherwise only the coordinator would
// know of the lease.
func TestGrantWaitsForOneMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, adjust := flakyMembers(2)
		l := w.open(nil, adjust)
		for _, m := range members {
			m.hang()
			m.markUnavailable()
		}
		time.AfterFunc(time.Minute, members[1].heal)
		begun := time.Now()
		id, _, err := l.Grant(t.Context(), 0, 600)
		require.NoError(t, err)
		require.Greater(t, time.Since(begun), 59*time.Second)
		require.Less(t, time.Since(begun), 61*time.Second)
		require.Equal(t, 1, w.records(id))
	})
}

// The keys of an ended lease are deleted on the available members first, so
// that callers waiting for them can proceed. Revoke returns only when nothing
// is left of the lease.
func TestReapWhileMemberIsUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, adjust := flakyMembers(2)
		l := w.open(nil, adjust)
		l.Run()
		_, _, err := l.Grant(t.Context(), 7, 60)
		require.NoError(t, err)
		w.attach(0, "a", 7)
		w.attach(1, "b", 7)

		members[1].hang()
		members[1].markUnavailable()
		revoked := make(chan error, 1)
		go func() {
			_, err := l.Revoke(t.Context(), 7)
			revoked <- err
		}()
		time.Sleep(wire.NoLeaderAfter + time.Second)
		require.Nil(t, w.members[0].Get("a"))
		require.NotNil(t, w.members[1].Get("b"))
		require.Equal(t, 2, w.records(7), "dead records must remain until all keys are deleted")
		require.Empty(t, revoked)

		members[1].heal()
		require.NoError(t, <-revoked)
		synctest.Wait()
		require.Nil(t, w.members[1].Get("b"))
		require.Zero(t, w.records(7))
	})
}

// The revision of its own delete is below that of the other process's.
func TestRevokeThatAnotherProcessFinishesIsShared(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, adjust := flakyMembers(2)
		l := w.open(nil, adjust)
		_, _, err := l.Grant(t.Context(), 7, 60)
		require.NoError(t, err)
		w.attach(0, "a", 7)
		w.attach(1, "b", 7)
		members[1].hang()
		members[1].markUnavailable()
		revision := make(chan Revocation, 1)
		go func() {
			rev, err := l.Revoke(t.Context(), 7)
			assert.NoError(t, err)
			revision <- rev
		}()
		time.Sleep(wire.NoLeaderAfter + time.Second)
		_, err = w.open(nil).Revoke(t.Context(), 7)
		require.ErrorIs(t, err, rpctypes.ErrGRPCLeaseNotFound)
		require.Nil(t, w.members[1].Get("b"))

		members[1].heal()
		revoked := <-revision
		require.EqualValues(t, 1, revoked.Rev)
		require.Equal(t, map[int]int64{1: math.MaxInt64}, revoked.Unsettled)
	})
}

// Revoke returns the error of the caller's context.
func TestRevokeWhileMemberIsUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, adjust := flakyMembers(2)
		l := w.open(nil, adjust)
		_, _, err := l.Grant(t.Context(), 7, 60)
		require.NoError(t, err)
		members[1].hang()
		members[1].markUnavailable()
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		_, err = l.Revoke(ctx, 7)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.NotErrorIs(t, err, wire.ErrUnavailable)
	})
}

// A stream breaks whenever a server restarts. The keys of a lease that ends
// meanwhile must still go at one revision, as in etcd.
func TestShortOutageDoesNotSplitAReap(t *testing.T) {
	for name, c := range map[string]struct {
		outage time.Duration
		want   []int // the keys of each delete
	}{
		"short":   {wire.NoLeaderAfter / 2, []int{2}},
		"lasting": {wire.NoLeaderAfter * 2, []int{1, 1}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newLeaseHarness(t, 2)
				members, adjust := flakyMembers(2)
				var deletes []int
				l := w.open(nil, adjust, func(cfg *Config) {
					cfg.Delete = func(_ context.Context, keys []Attached) (int64, error) {
						deletes = append(deletes, len(keys))
						return 1, w.remove(keys)
					}
				})
				id, _, err := l.Grant(t.Context(), 0, 60)
				require.NoError(t, err)
				w.attach(0, "a", id)
				w.attach(1, "b", id)

				members[1].hang()
				members[1].markUnavailable()
				time.AfterFunc(c.outage, members[1].heal)
				_, err = l.Revoke(t.Context(), id)
				require.NoError(t, err)
				require.Equal(t, c.want, deletes)
			})
		})
	}
}

func TestKeysGoIfAnotherMemberFailsDuringTheirDelete(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const id = 7
		w := newLeaseHarness(t, 2)
		members, flaky := flakyMembers(2)
		l := w.open(nil, flaky, func(cfg *Config) {
			cfg.Delete = func(ctx context.Context, keys []Attached) (int64, error) {
				if len(keys) == 1 {
					return 1, w.remove(keys)
				}
				members[1].hang()
				members[1].markUnavailable()
				<-ctx.Done()
				return 0, ctx.Err()
			}
		})
		granting(t, l)(id)
		w.attach(0, "a", id)
		w.attach(1, "b", id)
		rec, _ := l.cache.Live(id)
		w.timers.expire(rec.Grant)
		l.sentinelDeleted(id)
		time.Sleep(time.Minute)
		require.Nil(t, w.members[0].Get("a"))
		require.NotNil(t, w.members[1].Get("b"))
	})
}

func TestASlowGrantRestartsItsTimer(t *testing.T) {
	for delay, renewals := range map[time.Duration]int{500 * time.Millisecond: 0, 2 * time.Second: 1} {
		synctest.Test(t, func(t *testing.T) {
			w := newLeaseHarness(t, 1)
			members, flaky := flakyMembers(1)
			l := w.open(nil, flaky)
			members[0].hang()
			time.AfterFunc(delay, members[0].heal)
			_, _, err := l.Grant(t.Context(), 0, 10)
			require.NoError(t, err)
			require.Len(t, w.timers.renewals.requested(), renewals)
		})
	}
}
