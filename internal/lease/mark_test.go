package lease

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

func TestCensusKnowsALeaseThatEndedInAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, flaky := flakyMembers(2)
		l := w.open(nil, flaky)
		granting(t, l)(7)
		rec, _ := l.cache.Live(7)
		members[1].hang()
		members[1].markUnavailable()
		time.AfterFunc(time.Second, l.Stop)
		revoking(t, l, context.Canceled)(7)
		census, err := TakeCensus(t.Context(), w.coordinator.Client(nil), map[string]pb.KVClient{"m0": w.members[0].Client(nil)})
		require.NoError(t, err)
		require.True(t, census.Ended(7, rec.Grant))
	})
}

// The process has never seen the earlier grant, whose key is on a member that is down.
func TestRegrantWaitsForAnUnseenGrant(t *testing.T) {
	const id = 7
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, flaky := flakyMembers(2)
		first, second := w.open(nil, flaky), w.open(nil, flaky)
		for i := range members {
			require.NoError(t, second.Load(t.Context(), i))
		}
		granting(t, first)(id)
		w.attach(1, "k", id)
		members[1].hang()
		time.AfterFunc(time.Second/2, members[1].markUnavailable)
		time.AfterFunc(time.Second, first.Stop)
		revoking(t, first, context.Canceled)(id)

		time.AfterFunc(time.Minute, members[1].heal)
		granting(t, second)(id)
		require.Nil(t, w.members[1].Get("k"))
	})
}

// An id whose lease has been reaped needs no particular member, whoever chose it.
func TestRegrantOfAGeneratedIDSkipsAMemberThatIsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 2)
		members, flaky := flakyMembers(2)
		l := w.open(nil, flaky)
		for i := range members {
			require.NoError(t, l.Load(t.Context(), i))
		}
		id, _, err := l.Grant(t.Context(), 0, 60)
		require.NoError(t, err)
		revoking(t, l, nil)(id)
		members[1].hang()
		members[1].markUnavailable()
		soon, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, _, err = l.Grant(soon, id, 60)
		require.NoError(t, err)
	})
}

// rebuiltClock enters the next epoch when it syncs.
type rebuiltClock struct {
	Clock
	rebuilds atomic.Int64
}

func (c *rebuiltClock) EpochGuard() (int64, []*pb.Compare) { return epoch + c.rebuilds.Load(), nil }

func (c *rebuiltClock) Sync(context.Context) (int64, error) {
	c.rebuilds.Store(1)
	return epoch + 1, nil
}

// A call finds no sentinel. A rebuild restores that before the call reads the records.
func TestARestoredLeaseIsNotReportedAsEnded(t *testing.T) {
	w := newLeaseHarness(t, 1)
	rec := liveRecord(1000, 60).Encode()
	etcdfake.Seed(t, w.members[0], format.LeaseKey(7), rec)
	rebuild := sync.OnceFunc(func() {
		etcdfake.Seed(t, w.members[0], format.KeyFence, format.Pair(epoch+1, 0))
		etcdfake.Seed(t, w.coordinator, sentinelKey(7), rec)
	})
	l := w.open(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		rebuild()
		return do()
	}, func(cfg *Config) { cfg.Clock = &rebuiltClock{Clock: w} })
	left, _, _, err := l.TimeToLive(t.Context(), 7, false)
	require.NoError(t, err)
	require.EqualValues(t, 60, left)
}

func TestAFullMemberIsReapedWhileAnotherStaysDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const id = 7
		w := newLeaseHarness(t, 3)
		members, flaky := flakyMembers(3)
		var full atomic.Bool
		l := w.open(nil, flaky, w.fullMember(&full))
		granting(t, l)(id)
		w.attach(2, "k", id)
		members[0].hang()
		members[0].markUnavailable()
		full.Store(true)
		before := w.members[2].Revision()
		revoking(t, l, rpctypes.ErrGRPCNoSpace)(id)
		time.Sleep(time.Minute)
		require.Equal(t, before, w.members[2].Revision(), "a nested put has passed the quota")

		full.Store(false)
		time.Sleep(2 * reapRetryDelay)
		require.Nil(t, w.members[2].Get("k"))
	})
}

// A writer takes one of two keys just before the delete, which leaves a stale entry.
func TestRecordsGoAfterAFailedRemoval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 1)
		l := w.open(nil, func(cfg *Config) {
			cfg.Delete = func(_ context.Context, keys []Attached) (int64, error) {
				etcdfake.Seed(t, w.members[0], "b", format.Header{Stamp: 11, Create: 10}.Value(nil))
				return 12, w.remove(keys[:1])
			}
		})
		granting(t, l)(7)
		w.attach(0, "a", 7)
		w.attach(0, "b", 7)
		revoking(t, l, nil)(7)
		require.Zero(t, w.records(7))
		require.NotNil(t, w.members[0].Get("b"))
	})
}

// A revoker dies after its marks, which reach another process before the sentinel's delete does.
func TestAMarkedLeaseIsTakenOverPromptly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const id = 7
		w := newLeaseHarness(t, 1)
		l := w.open(nil)
		w.follow(l)
		granting(t, l)(id)
		w.attach(0, "k", id)
		rec, _ := l.cache.Live(id)
		w.timers.expire(rec.Grant)
		etcdfake.Seed(t, w.members[0], format.LeaseKey(id), deadRecord(rec).Encode())
		l.sentinelDeleted(id)
		time.Sleep(5 * time.Second)
		require.Nil(t, w.members[0].Get("k"))
	})
}

func TestGrantsDoNotQueueBehindReaps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newLeaseHarness(t, 1)
		var stalled atomic.Bool
		l := w.open(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			if stalled.Load() {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			return do()
		})
		ids := []int64{1, 2, 3, 4}
		for _, id := range ids {
			granting(t, l)(id)
		}
		stalled.Store(true)
		for _, id := range ids { // Their marks take all places in flight.
			rec, _ := l.cache.Live(id)
			w.timers.expire(rec.Grant)
			l.takeOver(grant{id, rec.Grant})
			synctest.Wait()
		}
		stalled.Store(false)
		began := time.Now()
		granting(t, l)(5)
		require.Zero(t, time.Since(began))
	})
}

// restoredClock is rebuilt when it looks for a restore.
type restoredClock struct {
	rebuiltClock
	rebuild func()
}

func (c *restoredClock) DetectRestore(context.Context) error {
	c.rebuild()
	c.rebuilds.Store(1)
	return nil
}

// The grant has no receipt, so only the clock shows the restore.
func TestALeaseOutlivesARestoreOfTheCoordinator(t *testing.T) {
	for name, notice := range map[string]func(*testing.T, *Lessor){
		"the reaper": func(_ *testing.T, l *Lessor) { l.Run() },
		"a call": func(t *testing.T, l *Lessor) {
			_, alive, err := l.lookUp(t.Context(), 7)
			require.NoError(t, err)
			require.True(t, alive)
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			w := newLeaseHarness(t, 1)
			restored := &restoredClock{Clock: w}
			l := w.open(nil, func(cfg *Config) { cfg.Clock = restored })
			restored.rebuild = func() { require.NoError(t, l.Restore(t.Context(), nil)) }
			etcdfake.Seed(t, w.members[0], format.LeaseKey(7), liveRecord(newPlainGrant(), 3600).Encode())
			w.attach(0, "k", 7)
			require.NoError(t, l.Load(t.Context(), 0))
			notice(t, l)
			time.Sleep(2 * reconcileInterval)
			require.Equal(t, 1, w.sentinels(), name)
			require.NotNil(t, w.members[0].Get("k"), name)
		})
	}
}
