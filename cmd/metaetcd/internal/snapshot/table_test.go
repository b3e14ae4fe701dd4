package snapshot_test

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
)

// assemble returns the state at revision 7. A pair without a value is a delete.
func assemble(t *testing.T, changes []*mvccpb.KeyValue) *snapshot.Restored {
	history := func(visit func(*mvccpb.KeyValue, bool) error) error {
		for _, kv := range changes {
			require.NoError(t, visit(kv, kv.Value == nil))
		}
		return nil
	}
	r, err := snapshot.Assemble(t.Context(), history, 7, t.TempDir(), func(map[int64]int) []snapshot.Lease { return nil })
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, r.Close()) })
	return r
}

// The state after some changes answers ranges as a sorted map does.
func TestAssembledRanges(t *testing.T) {
	randomKey := func() string {
		key := "k"
		for range seed.N(t, 5) {
			key += []string{"\x00", "\x01", "a", "\xff"}[seed.N(t, 4)]
		}
		return key
	}
	var changes []*mvccpb.KeyValue
	model := map[string]string{}
	for i := range 600 {
		key, value := randomKey(), strings.Repeat(fmt.Sprint(i), 4000) // enough for several blocks
		if i%4 == 0 {
			delete(model, key)
			changes = append(changes, &mvccpb.KeyValue{Key: []byte(key)})
			continue
		}
		model[key] = value
		changes = append(changes, &mvccpb.KeyValue{Key: []byte(key), Value: []byte(value)})
	}
	r := assemble(t, changes)

	for range 200 {
		key, end, limit := randomKey(), []string{"", "\x00", randomKey()}[seed.N(t, 3)], seed.N(t, 20)
		want := slices.DeleteFunc(slices.Sorted(maps.Keys(model)), func(k string) bool {
			return k < key || end == "" && k != key || len(end) > 0 && end != "\x00" && k >= end
		})
		resp, err := r.Get(t.Context(), key, clientv3.WithRange(end), clientv3.WithLimit(int64(limit)))
		require.NoError(t, err)
		require.EqualValues(t, len(want), resp.Count, "%q to %q", key, end)
		require.Equal(t, limit > 0 && len(want) > limit, resp.More)
		if resp.More {
			want = want[:limit]
		}
		require.Len(t, resp.Kvs, len(want))
		for i, kv := range resp.Kvs {
			require.Equal(t, want[i], string(kv.Key))
			require.True(t, model[want[i]] == string(kv.Value), "the value of %q", kv.Key)
		}
	}
	_, err := r.Get(t.Context(), "k", clientv3.WithRev(6))
	require.ErrorIs(t, err, rpctypes.ErrCompacted)
}

// crowded makes each range seem large, so that Pairs reads it in parts.
type crowded struct {
	snapshot.Getter
	parts int // reads with an upper bound
}

func (c *crowded) Get(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	if string(clientv3.OpGet(key, opts...).RangeBytes()) != "\x00" {
		c.parts++
	}
	resp, err := c.Getter.Get(ctx, key, opts...)
	if err == nil {
		resp.Count *= 1_000_000
	}
	return resp, err
}

func TestPairsOfALargeStore(t *testing.T) {
	var changes []*mvccpb.KeyValue
	var want, got []string
	for i := range 1000 {
		want = append(want, fmt.Sprintf("%03d", i))
		changes = append(changes, &mvccpb.KeyValue{Key: []byte(want[i]), Value: []byte("v")})
	}
	r := assemble(t, changes)

	source := &crowded{Getter: r}
	for kv, err := range snapshot.Pairs(t.Context(), source, 0) {
		require.NoError(t, err)
		got = append(got, string(kv.Key))
	}
	require.Equal(t, want, got)
	require.Positive(t, source.parts)
}
