package read

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// countingBase is a member's base. It adds up the keys that etcd would count.
type countingBase struct {
	keys    [][]byte // sorted
	stored  [][]byte // the same with strays, which only a scout sees
	counted int64
	scouts  int
}

func (b *countingBase) read(req *pb.RangeRequest) *pb.RangeResponse {
	from, _ := slices.BinarySearchFunc(b.keys, req.Key, bytes.Compare)
	to, _ := slices.BinarySearchFunc(b.keys, req.RangeEnd, bytes.Compare)
	resp := &pb.RangeResponse{Count: int64(to - from)}
	limit := cmp.Or(req.Limit, resp.Count)
	resp.More = resp.Count > limit
	for _, key := range b.keys[from:][:min(resp.Count, limit)] {
		resp.Kvs = append(resp.Kvs, &mvccpb.KeyValue{Key: key})
	}
	b.counted += resp.Count
	return resp
}

func (b *countingBase) scout(req *pb.RangeRequest) (*pb.RangeResponse, error) {
	b.scouts++
	stored := &countingBase{keys: b.stored}
	resp := stored.read(req)
	b.counted += stored.counted
	return resp, nil
}

// requireListed lists n keys on two members in chunks of the given sizes, and
// returns the members. The first also has a run of strays.
func requireListed(t require.TestingT, n, strays int, chunk func() int64) []*countingBase {
	bases := []*countingBase{{}, {}}
	var want, got [][]byte
	for i := range n {
		key := fmt.Appendf(nil, "k/%07d", i)
		base := bases[min(i%3, 1)]
		base.keys = append(base.keys, key)
		base.stored = append(base.stored, key)
		want = append(want, key)
		for j := 0; i == n/2 && j < strays; j++ {
			bases[0].stored = append(bases[0].stored, fmt.Appendf(nil, "%s/%04d", key, j))
		}
	}
	p := newPager([]byte("k"), []byte("l"), make([][]*mergedlog.Event, len(bases)))
	for {
		size := chunk()
		asked := false
		for i, req := range p.Plan(size) {
			if req != nil {
				require.NoError(t, p.Narrow(i, req, bases[i].scout))
				p.Add(i, bases[i].read(req))
				asked = true
			}
		}
		kvs, err := p.Take(size)
		require.NoError(t, err)
		for _, kv := range kvs {
			got = append(got, kv.Key)
		}
		if !asked && len(kvs) == 0 {
			break
		}
	}
	require.True(t, slices.EqualFunc(want, got, bytes.Equal), "listed %d of %d keys", len(got), n)
	require.EqualValues(t, n, p.Total())
	return bases
}

func TestScoutedListHasEachKeyOnce(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		sizes := rapid.SliceOfN(rapid.Int64Range(1, 200), 1, 5).Draw(t, "chunk sizes")
		chunks := 0
		requireListed(t, rapid.IntRange(0, 5000).Draw(t, "keys"), rapid.IntRange(0, 500).Draw(t, "strays"), func() int64 {
			chunks++
			return sizes[chunks%len(sizes)]
		})
	})
}

// Without a scout, the members would count each of 300,000 keys about 300 times.
func TestLongListIsCountedAFewTimes(t *testing.T) {
	for _, keys := range []int{3000, 30_000, 300_000} {
		bases := requireListed(t, keys, 0, func() int64 { return 500 })
		perKey := (bases[0].counted + bases[1].counted) / int64(keys)
		t.Logf("each of %d keys was counted %d times", keys, perKey)
		require.LessOrEqual(t, perKey, int64(12))
	}
}

func TestShortListIsNotScouted(t *testing.T) {
	for _, base := range requireListed(t, 3000, 0, func() int64 { return 500 }) {
		require.Zero(t, base.scouts)
	}
}
