package request_test

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// index serves ranges of sorted keys, and records what they cost.
type index struct {
	keys              [][]byte
	weight            int64 // each key counts this many times, so that few keys seem many
	requests, counted int64
	countedAtOnce     int64 // the part of counted in requests that have counted manyKeys
}

// Writes wait for milliseconds while etcd counts manyKeys.
const manyKeys = 10_000

func (x *index) read(r *pb.RangeRequest) (*pb.RangeResponse, error) {
	from, _ := slices.BinarySearchFunc(x.keys, r.Key, bytes.Compare)
	to := len(x.keys)
	if !keyspace.RangeOf(r.Key, r.RangeEnd).Unbounded() {
		to, _ = slices.BinarySearchFunc(x.keys, r.RangeEnd, bytes.Compare)
	}
	n := int64(max(0, to-from))
	x.requests, x.counted = x.requests+1, x.counted+n
	if n >= manyKeys {
		x.countedAtOnce += n
	}
	page := &pb.RangeResponse{Count: n * x.weight, More: n > r.Limit}
	for _, key := range x.keys[from:][:min(n, r.Limit)] {
		page.Kvs = append(page.Kvs, &mvccpb.KeyValue{Key: key})
	}
	return page, nil
}

func (x *index) requireScan(t *testing.T, within keyspace.Range, limit int64) {
	t.Helper()
	slices.SortFunc(x.keys, bytes.Compare)
	x.keys = slices.CompactFunc(x.keys, bytes.Equal)
	var got [][]byte
	for page, err := range request.Pages(&pb.RangeRequest{Key: within.Key, RangeEnd: within.End, Limit: limit}, x.read) {
		require.NoError(t, err)
		require.NotEmpty(t, page.Kvs)
		for _, kv := range page.Kvs {
			got = append(got, kv.Key)
		}
	}
	want := slices.DeleteFunc(slices.Clone(x.keys), func(key []byte) bool { return !within.Contains(key) })
	require.True(t, slices.EqualFunc(want, got, bytes.Equal), "%v in pages of %d: %d of %d keys",
		within, limit, len(got), len(want))
}

func TestPagesOfALargeRangeHaveEachKeyOnce(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	key := func() (key []byte) {
		for range 1 + random.IntN(6) {
			key = append(key, "\x00\x01\xfe\xff"[random.IntN(4)])
		}
		return key
	}
	for range 2000 {
		x := &index{weight: 1 << random.IntN(20)}
		for range random.IntN(300) {
			x.keys = append(x.keys, key())
		}
		within := keyspace.RangeOf(key(), key())
		if random.IntN(2) == 0 {
			within = keyspace.From(within.Key)
		}
		x.requireScan(t, within, 1+random.Int64N(8))
	}
}

// Without narrowing, etcd would count each of 300,000 keys 2,300 times.
func TestPagesOfALargeRangeAreCheap(t *testing.T) {
	tier.Set(t, tier.CI)
	const keys = 300_000
	hash := func(i int) []byte {
		sum := sha256.Sum256(fmt.Append(nil, i))
		return sum[:]
	}
	for name, key := range map[string]func(i int) string{
		"numbers":       func(i int) string { return fmt.Sprintf("/jobs/%08d", i) },
		"hexadecimal":   func(i int) string { return fmt.Sprintf("%x", hash(i)) },
		"binary":        func(i int) string { return string(hash(i)) },
		"pods":          func(i int) string { return fmt.Sprintf("/registry/pods/team-%d/web-%.4x", i%300, hash(i)) },
		"large groups":  func(i int) string { return fmt.Sprintf("/registry/pods/%.4x/a-long-name-%d", hash(i%50), i) },
		"long prefixes": func(i int) string { return fmt.Sprint(i%10, strings.Repeat("x", 200), i) },
	} {
		t.Run(name, func(t *testing.T) {
			x := &index{weight: 1}
			for i := range keys {
				x.keys = append(x.keys, []byte(key(i)))
			}
			const limit = 64
			x.requireScan(t, keyspace.From([]byte{1}), limit)
			t.Logf("%.2f requests for a full page; each key was counted %d times, %d of them among many",
				float64(x.requests*limit)/keys, x.counted/keys, x.countedAtOnce/keys)
			require.Less(t, x.counted, int64(40*keys))
			require.Less(t, x.countedAtOnce, int64(12*keys))
			require.Less(t, x.requests, int64(keys/limit*4/3))

			// Large values make a page as small as one key.
			*x = index{weight: 1, keys: x.keys[:keys/5]}
			x.requireScan(t, keyspace.From([]byte{1}), 1)
			require.Less(t, x.countedAtOnce, int64(12*len(x.keys)))
			require.Less(t, x.requests, int64(len(x.keys)*21/20))
		})
	}
}
