package commit_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	realclock "github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func TestQueuesShareAnAllocation(t *testing.T) {
	bubble(t, 3, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		open := c.clock.block()
		puts := []*pending{p.later(ctx, kvtest.PutTxn(c.keysOn(0, 1)[0], ""))}
		for _, key := range append(c.keysOn(1, 2), c.keysOn(2, 3)...) {
			puts = append(puts, p.later(ctx, kvtest.PutTxn(key, "")))
		}
		open()
		var stamps []int64
		for _, x := range puts {
			stamps = append(stamps, x.committed(c).Stamp)
		}
		require.Equal(t, []int64{2, 3, 4, 5, 6, 7}, stamps)
		require.Equal(t, []int64{1, 5}, c.clock.takes)
		p.stop()
		c.requireResolved(p)
	})
}

// The queues together have more pending operations than the clock allocates at once, even
// without the first, which may still have a batch in flight.
func TestWaveFitsIntoOneAllocation(t *testing.T) {
	const members, each = 6, 820
	bubble(t, members, func(t *testing.T, c *cluster) {
		p := c.start(nil, func(cfg *commit.Config) { cfg.MaxTxnOps = 4 * each })
		open := c.clock.block()
		var puts []*pending
		for m := range members {
			for _, key := range c.keysOn(m, each) {
				puts = append(puts, p.later(ctx, kvtest.PutTxn(key, "")))
			}
		}
		open()
		for _, x := range puts {
			<-x.done
			require.NoError(t, x.err)
		}
		require.Equal(t, []int64{1, realclock.MaxTake}, c.clock.takes[:2])
		p.stop()
	})
}

// putBesideABatch returns how long a put to member 1 takes while member 0 has a batch
// in flight for the given time. Earlier allocations took the given times.
func putBesideABatch(t *testing.T, inFlight time.Duration, allocations ...time.Duration) (took time.Duration) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		slow, quick := kvtest.PutTxn(c.keysOn(0, 1)[0], ""), kvtest.PutTxn(c.keysOn(1, 1)[0], "")
		for _, d := range allocations {
			time.AfterFunc(d, c.clock.block())
			_, err := p.write(ctx, quick)
			require.NoError(t, err)
		}
		time.AfterFunc(inFlight, c.members[0].hang())
		first, began := p.later(ctx, slow), time.Now()
		second := p.later(ctx, quick)
		if !second.finished() {
			c.clock.mu.Lock()
			takes := len(c.clock.takes)
			c.clock.mu.Unlock()
			require.Equal(t, len(allocations)+1, takes, "a wave that waits holds no stamp")
		}
		<-second.done
		took = time.Since(began)
		require.NoError(t, second.err)
		<-first.done
		p.stop()
		c.requireResolved(p)
	})
	return took
}

// A wave waits for another member's batch only while allocations queue, and not for long.
func TestWaveWaitsOnlyWhileAllocationsQueue(t *testing.T) {
	const ms = time.Millisecond
	require.Zero(t, putBesideABatch(t, 500*ms, 0, 0))
	require.Equal(t, 3*ms, putBesideABatch(t, 3*ms, 0, 400*ms), "the batch has returned")
	require.Equal(t, 20*ms, putBesideABatch(t, 500*ms, 0, 400*ms), "the member is slow")
}
