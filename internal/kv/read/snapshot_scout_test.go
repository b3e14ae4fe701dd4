package read

import (
	"bytes"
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
	counted int64
	scouts  int
}

func (b *countingBase) read(req *pb.RangeRequest) *pb.RangeResponse {
	from, _ := slices.BinarySearchFunc(b.keys, req.Key, bytes.Compare)
	to, _ := slices.BinarySearchFunc(b.keys, req.RangeEnd, bytes.Compare)
	resp := &pb.RangeResponse{Count: int64(to - from), More: int64(to-from) > req.Limit}
	for _, key := range b.keys[from:][:min(resp.Count, req.Limit)] {
		resp.Kvs = append(resp.Kvs, &mvccpb.KeyValue{Key: key})
	}
	b.counted += resp.Count
	return resp
}

func (b *countingBase) scout(req *pb.RangeRequest) (*pb.RangeResponse, error) {
	b.scouts++
	return b.read(req), nil
}

// requireListed lists n keys on two members in chunks of the given sizes, and
// returns the members.
func requireListed(t require.TestingT, n int, chunk func() int64) []*countingBase {
	bases := []*countingBase{{}, {}}
	var want, got [][]byte
	for i := range n {
		key := fmt.Appendf(nil, "k/%07d", i)
		base := bases[min(i%3, 1)]
		base.keys = append(base.keys, key)
		want = append(want, key)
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
		requireListed(t, rapid.IntRange(0, 5000).Draw(t, "keys"), func() int64 {
			chunks++
			return sizes[chunks%len(sizes)]
		})
	})
}

// Without a scout, the members would count each of 300,000 keys about 300 times.
func TestLongListIsCountedAFewTimes(t *testing.T) {
	for _, keys := range []int{3000, 30_000, 300_000} {
		bases := requireListed(t, keys, func() int64 { return 500 })
		perKey := (bases[0].counted + bases[1].counted) / int64(keys)
		t.Logf("each of %d keys was counted %d times", keys, perKey)
		require.LessOrEqual(t, perKey, int64(scoutRatio/2))
	}
}

func TestShortListIsNotScouted(t *testing.T) {
	for _, base := range requireListed(t, 5000, func() int64 { return 500 }) {
		require.Zero(t, base.scouts)
	}
}
