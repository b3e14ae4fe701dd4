package read

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// A list read in pages of random sizes equals etcd's list of the merged
// keyspace, even if members return fewer pairs than requested.
func TestPagerMatchesEtcd(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		h := drawHistory(t)
		before := clones(h.members...)
		r := h.stamps - int64(uniform(int(h.stamps)).Draw(t, "newer stamps"))
		req := drawRequest(t, h)
		req = &pb.RangeRequest{Key: req.Key, RangeEnd: req.RangeEnd}
		if len(req.RangeEnd) == 0 {
			req.RangeEnd = []byte{0}
		}
		tails, los := make([][]*mergedlog.Event, len(h.members)), make([]int64, len(h.members))
		for m := range tails {
			los[m] = int64(uniform(int(h.lo(m, r))+1).Draw(t, "lo"))
			tails[m] = h.tail(m, los[m], r, req.Key, req.RangeEnd)
		}
		p := newPager(req.Key, req.RangeEnd, tails)
		want := etcdRange(req, h.at(r))
		var got []*mvccpb.KeyValue
		for {
			n := 1 + int64(uniform(9).Draw(t, "piece"))
			asked := false
			for m, memberReq := range p.Plan(n) {
				if memberReq == nil {
					continue
				}
				asked = true
				require.Positive(t, memberReq.Limit)
				if rapid.Bool().Draw(t, "smaller share") {
					memberReq.Limit = min(memberReq.Limit, 1+int64(uniform(3).Draw(t, "share")))
				}
				p.Add(m, etcdRange(memberReq, h.memberState(m, los[m])))
			}
			piece, err := p.Take(n)
			require.NoError(t, err)
			require.LessOrEqual(t, int64(len(piece)), n)
			require.EqualValues(t, want.Count, p.Total())
			got = append(got, piece...)
			if !asked && len(piece) == 0 {
				break
			}
		}
		requireSame(t, want, &pb.RangeResponse{Kvs: got, Count: p.Total()}, req)
		require.Equal(t, before, clones(h.members...), "events were changed")
	})
}

// If keys are spread evenly, the pager reads few more pairs than it returns and
// needs one round of requests per page.
func TestPagerReadsKeysOnce(t *testing.T) {
	const members, each, piece = 3, 1000, 120
	states := make([]map[string]*mvccpb.KeyValue, members)
	for i := range states {
		states[i] = map[string]*mvccpb.KeyValue{}
	}
	for i := range members * each {
		kv := put(fmt.Sprintf("k%05d", i), 2, 2, 1, nil).Kv
		states[i*7919%members][string(kv.Key)] = kv
	}
	p := newPager([]byte("k"), []byte("l"), make([][]*mergedlog.Event, members))
	read, returned := 0, 0
	for range 10 {
		for m, memberReq := range p.Plan(piece) {
			if memberReq != nil {
				resp := etcdRange(memberReq, states[m])
				read += len(resp.Kvs)
				p.Add(m, resp)
			}
		}
		kvs, err := p.Take(piece)
		require.NoError(t, err)
		require.Len(t, kvs, piece)
		returned += len(kvs)
	}
	require.Less(t, read, returned*5/4)
	require.EqualValues(t, members*each, p.Total())
}

func TestPagerRejectsOverlap(t *testing.T) {
	resp := &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{put("a", 2, 2, 1, nil).Kv}, Count: 1}
	p := newPager([]byte("a"), []byte("z"), make([][]*mergedlog.Event, 2))
	p.Add(0, resp)
	p.Add(1, resp)
	_, err := p.Take(2)
	require.ErrorIs(t, err, errOverlap)
}
