package read

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestNextChunk(t *testing.T) {
	for _, tc := range []struct {
		n    int64
		size int
		want int64
	}{
		{10, 10, 160},             // grows at most 16-fold
		{10, chunkBytes / 30, 30}, // fills chunkBytes
		{10, chunkBytes / 5, 5},   // shrinks
		{10, chunkBytes * 9, 1},   // at least one
		{10, 0, 10},               // size unknown
	} {
		require.Equal(t, tc.want, nextChunk(tc.n, tc.size), "%v", tc)
	}
}

// The largest pairs determine the estimate. Keys-only reads have a separate
// one.
func TestSizes(t *testing.T) {
	s, pods, keys := newSizes(), rangeEnd{"pods0", false}, rangeEnd{"pods0", true}
	require.EqualValues(t, firstChunk, s.first(pods))
	require.Equal(t, 2048, s.learn(pods, 100, 100*2048))
	require.Equal(t, 2048, s.learn(pods, 100, 100), "small ones came later")
	require.Equal(t, 2048, s.learn(pods, 0, 10))
	require.EqualValues(t, chunkBytes/2048, s.first(pods))
	require.Equal(t, 60, s.learn(keys, 10, 600))
	require.EqualValues(t, firstChunk, s.first(keys), "a small chunk is not enough to estimate from")
	require.Equal(t, 60, s.learn(keys, largeChunk, 60*largeChunk))
	require.EqualValues(t, maxFirstChunk, s.first(keys))
	require.Equal(t, 2*chunkBytes, s.learn(pods, largeChunk, 2*chunkBytes*largeChunk))
	require.EqualValues(t, 1, s.first(pods))
}

func TestOldestBookmarkIsEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var bs bookmarks
		for at := range int64(maxBookmarks + 1) {
			bs.save(bookmark{next: bookmarkKey{at: at}})
		}
		for at := range int64(maxBookmarks + 1) {
			_, found := bs.take(bookmarkKey{at: at})
			require.Equal(t, at > 0, found)
		}
		require.Empty(t, bs.all)
	})
}
