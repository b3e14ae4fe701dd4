package roundtrips

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/simnet"
)

// elect creates a leader's key, and returns a guard on it.
func (w *world) elect(client *clientv3.Client, key string) clientv3.Cmp {
	resp, err := client.Put(w.ctx, key, "v")
	w.must(err)
	return clientv3.Compare(clientv3.CreateRevision(key), "=", resp.Header.Revision)
}

// putPair puts two keys in one transaction, and fails unless its guards hold.
func putPair(ctx context.Context, client *clientv3.Client, first, second string, guards ...clientv3.Cmp) error {
	resp, err := client.Txn(ctx).If(guards...).Then(clientv3.OpPut(first, "v"), clientv3.OpPut(second, "v")).Commit()
	if err == nil && !resp.Succeeded {
		return fmt.Errorf("the guards of the puts of %q and %q have failed", first, second)
	}
	return err
}

// A leader's key is on m0. Four of its workers write m1 and the distant m2, and another writes m0 and m1.
func TestADistantMemberDelaysNoOtherWorkerOfALeader(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		const distance = 400 * time.Millisecond
		w := newWorldWithoutProcesses(t, 3)
		w.processAt(simnet.RoundTrip) // With a second process, the leader does not hold the clock.
		client := w.routedProcess(new(simnet.Link), func(e *simnet.Etcd) time.Duration {
			if e == w.members[2] {
				return distance
			}
			return simnet.RoundTrip
		})
		leads := w.elect(client, "/m0/leader")
		median := func() time.Duration {
			var times []time.Duration
			for range 21 {
				time.Sleep(distance / 3)
				began := time.Now()
				w.must(putPair(w.ctx, client, "/m0"+w.key(), "/m1"+w.key(), leads))
				times = append(times, time.Since(began))
			}
			slices.Sort(times)
			return times[len(times)/2]
		}
		usual := median()

		var others sync.WaitGroup
		others.Go(func() {
			w.repeatFor(30*distance, 4, func(ctx context.Context, _ int) error {
				return putPair(ctx, client, "/m1"+w.key(), "/m2"+w.key(), leads)
			})
		})
		time.Sleep(5 * distance)
		beside := median()
		others.Wait()
		t.Logf("the median is %v alone, and %v beside the other workers", usual, beside)
		assert.LessOrEqual(t, beside, 3*usual)
	})
}

// Twelve workers in three processes write two of three members each. The leader's key is on one of
// those members, or on a fourth, where every transaction may need a proof.
func TestACommonGuardCostsLittle(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, 4)
		rate := func(guards ...clientv3.Cmp) float64 {
			return float64(w.repeatFor(tier.Size[time.Duration](240, 1000)*simnet.RoundTrip, 12, func(ctx context.Context, worker int) error {
				member := w.random.IntN(3)
				return putPair(ctx, w.p[worker%len(w.p)], w.keyOn(member), w.keyOn((member+1)%3), guards...)
			}).finished)
		}
		w.writeEverywhere()
		unguarded := rate()
		for member, least := range tier.Size(map[int]float64{0: 0.8}, map[int]float64{0: 0.8, 3: 0.7}) {
			share := rate(w.elect(w.p[0], w.keyOn(member))) / unguarded
			t.Logf("with the key on m%d, the rate is %.2f of the rate without a guard", member, share)
			assert.GreaterOrEqual(t, share, least)
		}
	})
}

// Another process keeps rewriting the leader's key, so the workers must give up their premise and
// lock it. They must not each find that out under a common latch, or take the lock one by one.
func TestWorkersGiveUpAChangingGuardTogether(t *testing.T) {
	tier.Set(t, tier.CI)
	const workers = 32
	loads := []struct {
		name    string
		request func(w *world, hot string) []clientv3.Op
		trips   time.Duration
	}{
		{"one key", func(_ *world, hot string) []clientv3.Op { return []clientv3.Op{clientv3.OpPut(hot, "v")} }, 10 * workers},
		{"separate keys", func(w *world, _ string) []clientv3.Op { return []clientv3.Op{clientv3.OpPut(w.keyOn(1), "v")} }, 60},
		{"two members", func(w *world, _ string) []clientv3.Op {
			return []clientv3.Op{clientv3.OpPut(w.keyOn(1), "v"), clientv3.OpPut(w.keyOn(2), "v")}
		}, 60},
	}
	for _, load := range loads {
		t.Run(load.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t, 3)
				leader, hot := w.keyOn(0), w.keyOn(1)
				leads := w.elect(w.p[0], leader)
				w.repeatIn(1, clientv3.OpPut(leader, "v"))
				p := w.repeatFor(3*load.trips/2*simnet.RoundTrip, workers, func(ctx context.Context, _ int) error {
					_, err := w.p[0].Txn(ctx).If(leads).Then(load.request(w, hot)...).Commit()
					return err
				})
				t.Log(p)
				assert.LessOrEqual(t, p.longest, load.trips*simnet.RoundTrip)
			})
		})
	}
}

// A leader's workers each put a key of one of 48 pools, and one below one of 199 prefixes of an index.
// A rule has few slots, so concurrent transactions often share one.
func TestRulesWithSegmentsDoNotSlowGuardedTransactions(t *testing.T) {
	tier.Set(t, tier.CI)
	rate := func(rules ...metaetcd.Rule) (finished int) {
		synctest.Test(t, func(t *testing.T) {
			w := newDistantWorld(t, 3, simnet.RoundTrip, func(cfg *metaetcd.Config) { cfg.Placement = rules })
			leads := w.elect(w.p[0], "/leader")
			finished = w.repeatFor(tier.Size[time.Duration](120, 1200)*simnet.RoundTrip, 16, func(ctx context.Context, _ int) error {
				pool, index := fmt.Sprint("/pools/", w.random.IntN(48)), fmt.Sprint("/index/", w.random.IntN(199))
				return putPair(ctx, w.p[0], pool+w.key(), index+w.key(), leads)
			}).finished
		})
		return finished
	}
	share := float64(rate(metaetcd.Rule{Prefix: "/pools/", Segments: 3}, metaetcd.Rule{Prefix: "/index/", Segments: 3})) / float64(rate())
	t.Logf("the rate is %.2f of the rate without rules", share)
	assert.GreaterOrEqual(t, share, 0.8)
}
