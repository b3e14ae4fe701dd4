package commit_test

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// A key is quiet unless a write that may change it is in flight.
func TestQuiet(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		keys, unknown := c.keysOn(0, 3), int64(0)
		quiet := func(want ...bool) {
			t.Helper()
			synctest.Wait()
			for i, k := range keys {
				unsure, got := p.Quiet([]byte(k))
				require.Equal(t, want[i], got, k)
				require.Equal(t, unknown, unsure)
			}
		}
		quiet(true, true, true)

		release := c.members[0].hang()
		op := p.later(ctx, kvtest.PutTxn(keys[1], ""))
		quiet(true, false, true)
		release()
		op.committed(c)
		quiet(true, true, true)

		release = c.members[0].hang()
		op = p.later(ctx, kvtest.DeleteTxn("a", "z"))
		quiet(false, false, false)
		release()
		op.committed(c)
		quiet(true, true, true)

		for _, end := range []func(...commit.Stamp){p.Release, p.Abandon} {
			stamps, err := p.Take(ctx, 0, 2)
			require.NoError(t, err)
			quiet(false, false, false)
			end(stamps...)
			quiet(true, true, true)
		}

		c.members[0].setFault(loseRequest)
		lost, err := p.sendUnqueued(setClock)
		require.Error(t, err)
		p.log.Untrack(0, lost.Epoch, lost.Rev)
		_, err = p.Resolve(0, lost, err)
		require.ErrorIs(t, err, commit.ErrUnknown)
		p.Release(lost)
		unknown = lost.Rev
		quiet(true, true, true)
		c.members[0].setFault(nil)
		p.stop()
	})
}

// A stamp that may have parts counts before its outcome is known.
func TestMaxCrossStamp(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p, key := c.start(nil), c.keysOn(0, 1)[0]
		p.later(ctx, kvtest.PutTxn(key, "")).committed(c)
		require.Zero(t, p.MaxCrossStamp())

		stamps, err := p.Take(ctx, 0, 2)
		require.NoError(t, err)
		require.Equal(t, stamps[1].Rev, p.MaxCrossStamp())
		p.Abandon(stamps...)
	})
}
