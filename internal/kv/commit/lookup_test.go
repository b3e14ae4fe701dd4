package commit_test

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// An operation with a slow lookup abandons its stamp, which would otherwise
// block every reader.
func TestSlowReadsHoldNoStamps(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		keys := c.keysOn(0, 4)
		see := c.members[0].blockLookups()
		leaving, leave := context.WithCancel(ctx)
		stays, leaves := p.laterWithLookup(ctx, kvtest.PutTxn(keys[0], keys[0])), p.laterWithLookup(leaving, kvtest.PutTxn(keys[1], keys[1]))
		quick := p.later(ctx, kvtest.PutTxn(keys[2], "quick"))
		require.True(t, quick.finished())
		require.True(t, p.holds(2))
		require.Empty(t, c.markKinds(2))
		time.Sleep(1100 * time.Millisecond)
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(2))
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(3))
		require.False(t, p.holds(2))
		again := p.later(ctx, kvtest.PutTxn(keys[0], "before"))
		require.True(t, again.finished(), "nor does it hold its key")
		leave()
		require.True(t, leaves.finished())
		require.False(t, stays.finished())
		see()
		require.Greater(t, stays.committed(c).Stamp, again.Stamp)
		require.Equal(t, []string{"before", keys[0], "quick"}, []string{c.members[0].puts[1].value, c.members[0].puts[2].value, c.members[0].puts[0].value})

		// An operation that is canceled before then does not block others
		// either.
		see = c.members[0].blockLookups()
		leaving, leave = context.WithCancel(ctx)
		gone := p.laterWithLookup(leaving, kvtest.PutTxn(keys[3], ""))
		held := c.clock.next - 1
		require.True(t, p.holds(held))
		leave()
		require.True(t, gone.finished())
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(held))
		see()
		p.stop()
		c.requireResolved(p)
	})
}

// A batch looks up its missing states concurrently with the allocation, in as
// few requests as possible.
func TestABatchIsLookedUpAtOnce(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		var mu sync.Mutex
		var asked []int
		p := c.start(nil, func(cfg *commit.Config) {
			states := cfg.Members[0].States
			cfg.Members[0].States = func(ctx context.Context, keys [][]byte) (int64, []translate.State, error) {
				mu.Lock()
				asked = append(asked, len(keys))
				mu.Unlock()
				return states(ctx, keys)
			}
		})
		release := c.members[0].hang()
		head := p.later(ctx, kvtest.PutTxn("head", ""))
		var all []*pending
		for i := range 58 { // less than a batch
			req := kvtest.PutTxn(string(rune('A'+i)), "")
			for j := range 1 + i%4 {
				req = withCompare(string(rune('A'+i))+string(rune('0'+j)), req)
			}
			if i%2 == 0 {
				all = append(all, p.laterWithLookup(ctx, req))
			} else {
				all = append(all, p.later(ctx, req))
			}
		}
		require.Empty(t, asked, "waiting operations are not looked up")
		open := c.clock.block()
		release()
		head.committed(c)
		synctest.Wait()
		require.Equal(t, []int{86}, asked, "concurrently with the allocation")
		open()
		for _, x := range all {
			x.committed(c)
		}
		require.Zero(t, p.rejected)

		asked, all = nil, nil
		release = c.members[0].hang()
		head = p.later(ctx, kvtest.PutTxn("head", ""))
		for i := range 58 {
			req := kvtest.PutTxn(string(rune('A'+i)), "")
			for j := range 4 {
				req = withCompare(string(rune('A'+i))+string(rune('0'+j)), req)
			}
			all = append(all, p.laterWithLookup(ctx, req))
		}
		release()
		head.committed(c)
		for _, x := range all {
			x.committed(c)
		}
		require.ElementsMatch(t, []int{125, 125, 40}, asked)
		p.stop()
		c.requireResolved(p)
	})
}

// A failed lookup blocks no operation. The guards cover the states that remain
// unknown.
func TestALookupFails(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		c.members[0].setLookupFault(loseReply)
		known := false
		member, op := c.opWithLookup(kvtest.PutTxn("a", ""))
		op.SetStates = func(int64, []translate.State) { known = true }
		r, err := p.Do(ctx, member, op)
		require.NoError(t, err)
		require.True(t, r.Outcome.Committed)
		require.False(t, known)
		p.stop()
		c.requireResolved(p)
	})
}
