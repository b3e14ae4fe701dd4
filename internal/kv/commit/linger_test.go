package commit_test

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// setLatency delays the member's requests.
func (m *member) setLatency(each func() time.Duration) {
	m.setFault(func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
		time.Sleep(each())
		return do()
	})
}

// A smaller-than-average batch lingers only while a batch to another member is
// in flight, and no longer than the last batch took.
func TestOperationsLinger(t *testing.T) {
	const took, usual = time.Millisecond, 4
	for name, tt := range map[string]struct {
		other time.Duration // latency of a batch to another member; 0 if there is none
		ops   int
		waits time.Duration
	}{
		"no other batch":          {ops: 1},
		"until the other commits": {ops: 1, other: took / 4, waits: took / 4},
		"the other takes long":    {ops: 1, other: 100 * took, waits: took},
		"about as many as usual":  {ops: usual - 1, other: 100 * took},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 2, func(t *testing.T, c *cluster) {
				p, keys := c.start(nil), c.keysOn(0, 2*usual)
				c.members[0].setLatency(func() time.Duration { return took })
				c.members[1].setLatency(func() time.Duration { return tt.other })
				send := func(keys []string) (last *pending) {
					for _, key := range keys {
						last = p.later(ctx, kvtest.PutTxn(key, ""))
					}
					return last
				}
				inFlight := send(keys[usual:][:1])
				for i := range 20 { // each group waits for the one before it
					next := send(keys[i%2*usual:][:usual])
					inFlight.committed(c)
					synctest.Wait()
					inFlight = next
				}
				inFlight.committed(c)
				synctest.Wait()
				if tt.other > 0 {
					defer send(c.keysOn(1, 1)).committed(c)
				}
				began := time.Now()
				last := send(keys[:tt.ops])
				last.committed(c)
				require.Equal(t, tt.waits+took, time.Since(began))
			})
		})
	}
}

// If a member's latency does not depend on the batch size, lingering saves
// requests and adds almost no latency, because later writes catch the batch.
// Without lingering, a batch has 3.9 writes and a write takes 1.4 round trips.
func TestLingeringSavesRequests(t *testing.T) {
	const members, writers, each, roundTrip = 3, 16, 300, time.Millisecond
	bubble(t, members, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		var keys [members][]string
		var batchCount, waited atomic.Int64
		for i, m := range c.members {
			keys[i] = c.keysOn(i, writers)
			m.setLatency(func() time.Duration {
				batchCount.Add(1)
				return time.Duration(float64(roundTrip) * (0.7 + 0.3*rand.ExpFloat64()))
			})
		}
		var all sync.WaitGroup
		began := time.Now()
		for w := range writers {
			all.Go(func() {
				for range each {
					_, err := p.write(ctx, kvtest.PutTxn(keys[rand.IntN(members)][w], ""))
					assert.NoError(t, err)
				}
				waited.Add(int64(time.Since(began)))
			})
		}
		all.Wait()
		shared, took := writers*each/float64(batchCount.Load()), float64(waited.Load())/float64(writers*each*roundTrip)
		t.Logf("%.2f writes per batch, %.2f round trips per write", shared, took)
		require.Greater(t, shared, 4.1)
		require.Less(t, took, 1.55)
	})
}
