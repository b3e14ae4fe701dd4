package backup

import (
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// Each scenario draws outages, and what happens during them, while two processes write.
// Every state of the partial backup must equal the model: the members that it records at
// one revision, and each absent member at the revision of its label. Every state of the main
// backup must equal the model at one revision.
//
// The model is what the members have stored, by stamp. It must have each acknowledged put.
func TestPartialBackupEqualsTheModel(t *testing.T) {
	tier.Set(t, tier.CI)
	for i := range tier.Size(1, 30) {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			random := seed.Rand(t)
			inOutageSite(t, func(s *outageSite) { (&scenario{outageSite: s, random: random}).play() })
		})
	}
}

type scenario struct {
	*outageSite
	random   *rand.Rand
	down     atomic.Pointer[[]string] // sorted
	failures int

	loadMu       sync.Mutex
	acknowledged []acknowledgement
	leases       map[clientv3.LeaseID]int64 // the TTLs of those that no one revokes
}

type acknowledgement struct {
	key, value string
	revision   int64
	at         time.Time
}

func (s *scenario) play() {
	s.down.Store(&[]string{})
	s.leases = map[clientv3.LeaseID]int64{}
	setUsers(s.t, s.cli, "root", "ann")
	delays := seed.New(s.random.Uint64())
	s.before.Store(new(func(_ string, req proto.Message) {
		if etcdfake.Writes(req) && delays.IntN(4) == 0 { // so that writes commit out of order
			// The delay ends with the test, which may not leave a goroutine asleep in its bubble.
			_ = syncutil.Pause(s.t.Context(), time.Duration(delays.IntN(200))*time.Millisecond)
		}
	}))
	s.startRun()
	ctx, stop := context.WithCancel(s.t.Context())
	var writers sync.WaitGroup
	defer writers.Wait()
	defer stop()
	for range 2 {
		cli, random := s.client(), seed.New(s.random.Uint64())
		writers.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(time.Duration(random.IntN(1500)) * time.Millisecond) {
				s.write(ctx, random, cli)
			}
		})
	}
	time.Sleep(10 * time.Second)
	s.awaitMain()
	for n := range 1 + s.random.IntN(tier.Size(1, 2)) {
		s.outage(partialAfter << n)
	}
	stop()
	writers.Wait()
	s.run.stop()

	require.NoError(s.t, verify(s.t, s.target))
	require.NoError(s.t, verify(s.t, s.partial()))
	for _, span := range s.spans() {
		s.checkStates(span)
	}
	require.Equal(s.t, keys(s.t, s.cli, 0), keys(s.t, restore(s.t, s.target, Point{}), 0))
	for _, ack := range s.acknowledged {
		require.True(s.t, slices.ContainsFunc(s.history[ack.key[1:2]], func(kv *mvccpb.KeyValue) bool {
			return string(kv.Key) == ack.key && string(kv.Value) == ack.value && kv.ModRevision == ack.revision
		}), "the model lacks %v", ack)
	}
}

// outage takes a member down, lets some things happen, and ends. The partial backup must
// begin after wait.
func (s *scenario) outage(wait time.Duration) {
	first := memberNames[s.random.IntN(len(memberNames))]
	s.fail(first)
	before := s.target.clone()
	s.check(wait)
	for range 1 + s.random.IntN(3) {
		switch draw := s.random.IntN(6); draw {
		case 0, 1:
			s.t.Log("the run restarts; killed:", draw == 0)
			if draw == 0 {
				s.run.kill()
			} else {
				s.run.stop()
			}
			s.startRun()
		case 2:
			s.t.Log("a compaction at the present")
			s.compact(0)
		case 3:
			s.t.Log("a compaction keeps some history")
			s.compact(2 * usualLag)
		case 4:
			second := s.someUp(s.random)
			s.fail(second)
			s.check(partialAfter)
			s.recover(second)
		case 5:
			s.flap(first)
		}
		s.check(partialAfter)
	}
	after := s.target.clone()
	for _, name := range slices.Concat(before.names(kindSegment), before.names(kindSnapshot)) {
		require.Equal(s.t, before.files[name], after.files[name], "%s has changed", name)
	}
	s.run.target.failWith(nil)
	s.recover(first)
	s.awaitMain()
}

// fail takes a member down during a put or a transaction, which may have committed.
func (s *scenario) fail(member string) {
	var others []string
	for _, m := range memberNames {
		if m != member && !slices.Contains(*s.down.Load(), m) && s.random.IntN(2) == 0 {
			others = append(others, m)
		}
	}
	commits := s.random.IntN(2) == 0
	s.t.Logf("%s goes down in a write that also has %v; it commits there: %t", member, others, commits)
	s.failures++
	s.failIn(member, fmt.Sprint("doubt", s.failures), commits, others...)
	s.down.Store(new(slices.Sorted(slices.Values(append([]string{member}, *s.down.Load()...)))))
}

func (s *scenario) recover(member string) {
	s.t.Log(member, "is back")
	s.bringBack(member)
	s.down.Store(new(slices.DeleteFunc(slices.Clone(*s.down.Load()), func(m string) bool { return m == member })))
}

// flap brings a member back for long enough to decide its transactions, while the main
// backup cannot catch up.
func (s *scenario) flap(member string) {
	s.refuseMain()
	s.recover(member)
	time.Sleep(10 * time.Second)
	s.fail(member)
}

func (s *scenario) compact(keep time.Duration) {
	var revision int64
	s.loadMu.Lock()
	for _, ack := range s.acknowledged {
		if time.Since(ack.at) >= keep {
			revision = max(revision, ack.revision)
		}
	}
	s.loadMu.Unlock()
	ctx, cancel := context.WithTimeout(s.t.Context(), 20*time.Second)
	defer cancel()
	_, err := s.cli.Compact(ctx, revision)
	s.t.Log("compacted at", revision, err)
}

// check waits until the partial backup is current, which may take wait and the time to
// open a client, and compares it with the model.
func (s *scenario) check(wait time.Duration) {
	s.loadMu.Lock()
	acknowledged, leases := s.acknowledged, maps.Clone(s.leases)
	s.loadMu.Unlock()
	down := *s.down.Load()
	newest := s.awaitPartial(2*wait+time.Minute, down...)
	for _, ack := range acknowledged {
		require.LessOrEqual(s.t, ack.revision, newest.end().revision)
	}
	time.Sleep(2 * usualLag) // for segments, and for any write that the backup has wrongly passed
	newest = s.awaitPartial(2*wait+time.Minute, down...)
	require.Less(s.t, s.run.metric("partial_age_seconds"), 2*usualLag.Seconds())
	s.checkStates(newest)

	restored := restore(s.t, s.partial(), Point{})
	require.Equal(s.t, []string{"ann", "root"}, userNames(restored.Auth))
	restoredTTLs := ttls(s.t, restored)
	for id, ttl := range leases {
		require.Equal(s.t, ttl, restoredTTLs[id], "lease %x", id)
	}
	for kv, err := range restored.Pairs(s.t.Context()) {
		require.NoError(s.t, err)
		require.True(s.t, kv.Lease == 0 || restoredTTLs[clientv3.LeaseID(kv.Lease)] > 0, "%q has lost its lease", kv.Key)
	}
	for member, asOf := range newest.newestBase().absent {
		require.Positive(s.t, asOf.Revision, "%s has no keys", member)
	}
}

// checkStates compares the ends of a span, and some states between them, with the model.
func (s *scenario) checkStates(in *span) {
	from := s.partial()
	if in.newestBase().absent == nil {
		from = s.target
	}
	first, last := in.first().revision, in.end().revision
	for _, revision := range []int64{first, last, first + s.random.Int64N(last-first+1), first + s.random.Int64N(last-first+1)} {
		s.requireModel(from, in, revision)
	}
}

func (s *scenario) someUp(random *rand.Rand) string {
	down := *s.down.Load()
	up := slices.DeleteFunc(slices.Clone(memberNames), func(m string) bool { return slices.Contains(down, m) })
	return up[random.IntN(len(up))]
}

// write makes one change, mostly on members that are up. It may fail.
func (s *scenario) write(ctx context.Context, random *rand.Rand, cli *metaetcd.Client) {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	key := func(n int) string {
		member := s.someUp(random)
		if random.IntN(20) == 0 {
			member = memberNames[random.IntN(len(memberNames))]
		}
		return fmt.Sprintf("/%s/%d", member, 3*random.IntN(5)+n)
	}
	value := fmt.Sprint(random.Uint32())
	switch draw := random.IntN(10); draw {
	case 0:
		_, _ = cli.Delete(ctx, key(0)[:4], clientv3.WithPrefix())
	case 1, 2, 3:
		_, _ = cli.Txn(ctx).Then(clientv3.OpPut(key(0), value), clientv3.OpPut(key(1), value), clientv3.OpDelete(key(2))).Commit()
	case 4, 5:
		ttl := 3600 + random.Int64N(100)
		lease, err := cli.Grant(ctx, ttl)
		if err != nil {
			return
		}
		_, _ = cli.Put(ctx, key(1), value, clientv3.WithLease(lease.ID))
		if draw == 4 {
			_, _ = cli.Revoke(ctx, lease.ID)
			return
		}
		s.loadMu.Lock()
		defer s.loadMu.Unlock()
		s.leases[lease.ID] = ttl
	default:
		key := key(random.IntN(3))
		if resp, err := cli.Put(ctx, key, value); err == nil {
			s.loadMu.Lock()
			defer s.loadMu.Unlock()
			s.acknowledged = append(s.acknowledged, acknowledgement{key, value, resp.Header.Revision, time.Now()})
		}
	}
}
