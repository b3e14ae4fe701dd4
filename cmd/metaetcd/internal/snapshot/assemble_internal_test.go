package snapshot

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

func noLeases(map[int64]int) []Lease { return nil }

// rewrites puts each of some keys five times.
func rewrites(keys, valueBytes int) History {
	return func(visit func(*mvccpb.KeyValue, bool) error) error {
		for i := range 5 * keys {
			if err := visit(&mvccpb.KeyValue{Key: fmt.Appendf(nil, "%03d", i%keys), Value: make([]byte, valueBytes)}, false); err != nil {
				return err
			}
		}
		return nil
	}
}

func TestAssembleStoresEachKeyOnce(t *testing.T) {
	const keys, valueBytes = 100, 20_000
	r, err := Assemble(t.Context(), rewrites(keys, valueBytes), 7, t.TempDir(), noLeases)
	require.NoError(t, err)
	defer func() { require.NoError(t, r.Close()) }()
	info, err := r.table.file.Stat()
	require.NoError(t, err)
	require.InEpsilon(t, keys*valueBytes, info.Size(), 0.01)

	var sorted, shuffled []string
	for kv, err := range r.Pairs(t.Context()) {
		require.NoError(t, err)
		sorted = append(sorted, string(kv.Key))
	}
	for kv, err := range r.Shuffled(t.Context()) {
		require.NoError(t, err)
		shuffled = append(shuffled, string(kv.Key))
	}
	require.Len(t, sorted, keys)
	require.NotEqual(t, sorted, shuffled)
	require.Equal(t, sorted, slices.Sorted(slices.Values(shuffled)))
}

func TestAssembleRejectsAHistoryThatChanges(t *testing.T) {
	for name, second := range map[string]History{"fewer writes": rewrites(9, 10), "other sizes": rewrites(10, 11)} {
		next := rewrites(10, 10)
		_, err := Assemble(t.Context(), func(visit func(*mvccpb.KeyValue, bool) error) error {
			defer func() { next = second }()
			return next(visit)
		}, 7, t.TempDir(), noLeases)
		require.ErrorIs(t, err, errHistoryChanged, name)
	}
}
