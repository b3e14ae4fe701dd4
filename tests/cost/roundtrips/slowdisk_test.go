package roundtrips

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/simnet"
)

// etcd answers until a commit takes 7 s, which is far beyond MemberTimeout. No write may
// retry forever on such a disk.
func TestWritesFinishOnSlowDisks(t *testing.T) {
	tier.Set(t, tier.CI)
	type disks struct {
		commit time.Duration
		slow   []int // of two members
	}
	cases := []disks{{5 * time.Second, []int{0, 1}}}
	if tier.AtNight() {
		for _, slow := range [][]int{{0}, {1}, {0, 1}} {
			cases = append(cases, disks{3 * time.Second, slow}, disks{6 * time.Second, slow})
		}
	}
	for _, c := range cases {
		for _, write := range slowWrites {
			t.Run(fmt.Sprint(write.name, ", ", c.commit, " on ", c.slow), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					w := newWorld(t, 2)
					keys := []string{w.keyOn(0), w.keyOn(1)}
					w.putAll(keys)
					w.get(0, "/k/", clientv3.WithPrefix())
					w.slowDown(c.commit, c.slow...)
					for range 2 { // The first must leave nothing behind that blocks the second.
						began := time.Now()
						write.run(w, keys)
						t.Logf("%.1f commits", float64(time.Since(began))/float64(c.commit))
						require.EqualValues(t, write.keysLeft, w.get(1, "/k/", clientv3.WithPrefix()).Count)
					}
				})
			})
		}
	}
}

// Whole members are locked one after another, so the first lock must outlast many commits, and
// its TTL. The other processes must not abort the first attempt.
func TestRangeDeleteOverManySlowMembers(t *testing.T) {
	tier.Set(t, tier.CI)
	synctest.Test(t, func(t *testing.T) {
		const commit = time.Second
		w := newWorld(t, 8)
		w.writeEverywhere()
		w.slowDown(commit, 0, 1, 2, 3, 4, 5, 6, 7)
		began := time.Now()
		resp, err := w.p[0].Delete(w.ctx, "/k/", clientv3.WithPrefix())
		require.NoError(t, err)
		require.EqualValues(t, 16, resp.Deleted)
		require.Less(t, time.Since(began), 12*commit, "one attempt takes nine commits")
	})
}

// slowDown makes the commits of members take a time, and their linearizable reads half of it.
// From then on, the test may take as long as 200 commits.
func (w *world) slowDown(commit time.Duration, members ...int) {
	ctx, cancel := context.WithTimeout(w.t.Context(), 200*commit)
	w.t.Cleanup(cancel)
	w.ctx = ctx
	for _, i := range members {
		w.members[i].SetCommit(commit)
	}
}

// slowWrites each get one key on each of two members.
var slowWrites = []struct {
	name     string
	keysLeft int
	run      func(w *world, keys []string)
}{
	{"put", 2, func(w *world, keys []string) { w.put(0, keys[0]) }},
	{"guarded put", 2, func(w *world, keys []string) {
		w.putAll(keys[:1], clientv3.Compare(clientv3.Version(keys[1]), ">", 0))
	}},
	{"compare of a value", 2, func(w *world, keys []string) {
		w.putAll(keys[:1], clientv3.Compare(clientv3.Value(keys[0]), "!=", "other"))
	}},
	{"compare of a range", 2, func(w *world, keys []string) {
		w.putAll(keys[:1], clientv3.Compare(clientv3.Version("/k/"), ">", 0).WithPrefix())
	}},
	{"two members", 2, func(w *world, keys []string) { w.putAll(keys) }},
	{"range delete", 0, func(w *world, _ []string) {
		_, err := w.p[0].Delete(w.ctx, "/k/", clientv3.WithPrefix())
		w.must(err)
	}},
	{"new process", 2, func(w *world, keys []string) {
		_, err := w.open(simnet.RoundTrip).Put(w.ctx, keys[0], "v")
		w.must(err)
	}},
	{"compaction", 2, func(w *world, keys []string) {
		_, err := w.p[0].Compact(w.ctx, w.put(0, keys[0]))
		w.must(err)
	}},
	{"short lease", 2, func(w *world, _ []string) { w.grant(0, 2*time.Second) }},
	{"lease", 0, func(w *world, keys []string) {
		lease := w.grant(0, time.Hour)
		for _, key := range keys {
			w.put(0, key, clientv3.WithLease(lease))
		}
		_, err := w.p[0].Revoke(w.ctx, lease)
		w.must(err)
	}},
}
