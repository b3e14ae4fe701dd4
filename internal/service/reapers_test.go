package service

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// lock puts a key under a new lease. endTimer ends that on the coordinator alone, as
// its expiry does, or a revoker that dies at once.
func lock(t *testing.T, w fakemeta.World, key string, ttl time.Duration) (id int64, endTimer func()) {
	granted, err := leasesOf(w).LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: int64(ttl / time.Second)})
	require.NoError(t, err)
	fakemeta.Do(t, w.Engine, kvtest.LeasedPutTxn(key, "v", granted.ID))
	rec, _ := w.Leases.Cache().Live(granted.ID)
	return granted.ID, func() { w.Coordinator.Expire(rec.Grant) }
}

// untilGone returns for how long a member keeps a key, up to a minute.
func untilGone(w fakemeta.World, member int, key string) time.Duration {
	began := time.Now()
	for w.Cluster.Members[member].Get(key) != nil && time.Since(began) < time.Minute {
		time.Sleep(10 * time.Millisecond)
	}
	return time.Since(began)
}

func TestExpiredLockGoesWhenItsOwnMemberReturns(t *testing.T) {
	fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
		w.Cluster.Members[2].SetDown(true)
		_, endTimer := lock(t, w, w.Key(0, 0), 2*time.Second)
		time.AfterFunc(2*time.Second, endTimer)
		w.Cluster.Members[0].SetDown(true)
		time.Sleep(6 * time.Second)
		w.Cluster.Members[0].SetDown(false)
		took := untilGone(w, 0, w.Key(0, 0))
		t.Logf("the lock went after %v", took)
		require.Less(t, took, 5*time.Second)
	})
}

func TestOnlyAYoungLeaseIsLeftToItsRevoker(t *testing.T) {
	for name, c := range map[string]struct {
		ttl, age, delay time.Duration
		restart         bool
	}{
		"expired":                 {ttl: 10 * time.Second, age: 10 * time.Second},
		"expired after a restart": {ttl: 10 * time.Second, age: 9 * time.Second, restart: true},
		"revoked":                 {ttl: time.Hour, age: time.Second, delay: 2 * time.Second},
		"revoked, a short TTL":    {ttl: 4 * time.Second, age: time.Second, delay: time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
				_, endTimer := lock(t, w, w.Key(0, 0), c.ttl)
				time.Sleep(c.age)
				if c.restart {
					w.Close()
					w.Open()
					time.Sleep(time.Second)
				}
				endTimer()
				took := untilGone(w, 0, w.Key(0, 0))
				require.GreaterOrEqual(t, took, c.delay)
				require.Less(t, took, c.delay+300*time.Millisecond)
			})
		})
	}
}

// The command check reports an ended lease that stays unchanged for five seconds.
func TestKeysGoSoonIfARevokerDiesAfterItsMark(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		id, endTimer := lock(t, w, w.Key(0, 0), time.Hour)
		rec, _ := w.Leases.Cache().Live(id)
		rec.Dead = true
		endTimer()
		etcdfake.Seed(t, w.Cluster.Members[0], format.LeaseKey(id), rec.Encode())
		require.Less(t, untilGone(w, 0, w.Key(0, 0)), 4500*time.Millisecond)
	})
}

func TestRevokeOfAProcessThatExitsLeavesNoRecord(t *testing.T) {
	fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
		id, _ := lock(t, w, w.Key(0, 0), time.Hour)
		record := string(format.LeaseKey(id))
		thaw := w.Gates[0].Freeze(func(proto.Message) bool { return w.Cluster.Members[0].Get(w.Key(0, 0)) == nil })
		time.AfterFunc(100*time.Millisecond, thaw)
		_, err := leasesOf(w).LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: id})
		require.NoError(t, err)
		w.Close()
		require.Nil(t, w.Cluster.Members[0].Get(record))
	})
}

// Nine processes see each lease end. A request takes longer than they wait before
// they reap one that has expired.
func TestOneOfNineProcessesReaps(t *testing.T) {
	tier.Set(t, tier.CI)
	const workers, rounds, leases = 32, 2, 32 * 2
	for name, revoked := range map[string]bool{"revoked": true, "expired": false} {
		t.Run(name, func(t *testing.T) {
			fakemeta.Run(t, 3, func(t *testing.T, w fakemeta.World) {
				for range 8 {
					w.Open()
				}
				var requests, deletes atomic.Int64
				slow := func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					requests.Add(1)
					deletes.Add(locksDeletedBy(req))
					time.Sleep(250 * time.Millisecond)
					return do()
				}
				w.Cluster.Clock.Set(slow)
				for _, g := range w.Gates {
					g.Set(slow)
				}
				var running sync.WaitGroup
				for worker := range workers {
					running.Go(func() {
						for round := range rounds {
							key := fmt.Sprint(w.Key(worker%3, 0), "/", worker, "/", round, "/lock")
							if revoked {
								id, _ := lock(t, w, key, time.Minute)
								_, err := leasesOf(w).LeaseRevoke(t.Context(), &pb.LeaseRevokeRequest{ID: id})
								assert.NoError(t, err)
								requests.Add(2) // Those for the timer pass no gate.
							} else {
								_, endTimer := lock(t, w, key, 5*time.Second)
								time.Sleep(3 * time.Second)
								endTimer()
							}
							assert.Less(t, untilGone(w, worker%3, key), 5*time.Second)
						}
					})
				}
				running.Wait()
				time.Sleep(2 * time.Second) // includes the work that they leave behind
				perKey, perLease := float64(deletes.Load())/leases, float64(requests.Load())/leases
				t.Logf("%.2f deletes per key, %.1f requests of any kind per lease", perKey, perLease)
				assert.GreaterOrEqual(t, perKey, 1.0)
				assert.LessOrEqual(t, perKey, 1.2)
				if revoked {
					assert.LessOrEqual(t, perLease, 25.0)
				}
				t.Cleanup(func() { time.Sleep(time.Second) }) // lets the slow requests end
				w.Cluster.Clock.Set(nil)
				for _, g := range w.Gates {
					g.Set(nil)
				}
			})
		})
	}
}

// locksDeletedBy counts the locks that a request tries to delete.
func locksDeletedBy(req proto.Message) (n int64) {
	txn, ok := req.(*pb.TxnRequest)
	if !ok {
		return 0
	}
	for op := range request.AllOps(txn) {
		if key := string(op.GetRequestDeleteRange().GetKey()); strings.HasSuffix(key, "/lock") && key[0] != 0 {
			n++
		}
	}
	return n
}
