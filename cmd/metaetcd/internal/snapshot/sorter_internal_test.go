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
		if rapid.Bool().Draw(t, "without keys") {
			s.keyOf = func(value []byte) ([]byte, error) { return value[len("of "):], nil }
		}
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

// The files of a sorter and its output together take little more than the data.
func TestSorterFreesItsFilesAsItMerges(t *testing.T) {
	const records, valueBytes = 200, 100_000
	s := sorter{dir: t.TempDir(), budget: 8 * spillBlock}
	defer s.close()
	for i := range records {
		key := []byte{byte(i * 7)}
		require.NoError(t, s.add(key, bytes.Repeat(key, valueBytes)))
	}
	require.Len(t, s.runs, 2)
	left := int64(records * valueBytes)
	require.NoError(t, s.each(func(key, value []byte) error {
		require.Equal(t, valueBytes, bytes.Count(value, key))
		var onDisk int64
		for _, run := range s.runs {
			info, err := run.file.Stat()
			require.NoError(t, err)
			onDisk += info.Size()
		}
		require.LessOrEqual(t, onDisk, left+2*spillBlock)
		left -= valueBytes
		return nil
	}))
	require.Zero(t, left)
}

func TestSpillDoesNotFillTheDisk(t *testing.T) {
	dir := t.TempDir()
	_, err := newSpill(dir, 1<<60)
	require.ErrorContains(t, err, dir+" has ")
	require.ErrorContains(t, err, "needs room for 1.2 EB")
}
