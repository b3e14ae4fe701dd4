package feed

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestASearchForDetachmentsSkipsWhatIsCompacted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newFeedHarness(t)
		w.members[0].KeepHistory()
		first := w.write(0, "a")
		w.write(0, "b")
		last := w.write(0, "c")
		f := w.open()
		w.cfg.Feeds.Compacted.Raise(last)
		revoke := w.cfg.Feeds.Revokes.Begin(7, first-1)
		defer w.cfg.Feeds.Revokes.End(revoke)

		rev, whole, err := f.LastDetached(t.Context(), revoke, 1, first, map[int]int64{0: last})
		require.NoError(t, err)
		require.Zero(t, rev)
		require.False(t, whole)
	})
}
