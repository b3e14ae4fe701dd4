package snapshot

import (
	"bytes"
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

// With any memory budget, all records come out sorted and no file remains.
func TestSorter(t *testing.T) {
	dir := t.TempDir()
	rapid.Check(t, func(t *rapid.T) {
		keys := rapid.SliceOfN(rapid.SliceOfN(rapid.Byte(), 0, 9), 0, 200).Draw(t, "keys")
		s := sorter{dir: dir, budget: rapid.IntRange(1, 10_000).Draw(t, "budget")}
		defer s.close()
		for _, k := range keys {
			require.NoError(t, s.add(k, append([]byte("of "), k...)))
		}
		var got [][]byte
		require.NoError(t, s.each(func(key, value []byte) error {
			require.Equal(t, "of "+string(key), string(value))
			got = append(got, bytes.Clone(key))
			return nil
		}))
		want := slices.SortedFunc(slices.Values(keys), bytes.Compare)
		require.Len(t, got, len(want))
		for i := range want {
			require.True(t, bytes.Equal(want[i], got[i]))
		}
	})
	left, err := os.ReadDir(dir)
	require.NoError(t, err)
	require.Empty(t, left)
}
