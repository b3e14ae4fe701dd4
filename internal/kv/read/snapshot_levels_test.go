package read

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// The test reads bases with only the detail that details requires, completes
// the result of selectPairs, and compares it with etcd's response.
func TestSelectMatchesEtcd(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		h := drawHistory(t)
		before := clones(h.members...)
		r := h.stamps - int64(uniform(int(h.stamps)).Draw(t, "newer stamps"))
		state := h.at(r)
		var own []*mergedlog.Event
		if rapid.Bool().Draw(t, "in transaction") {
			own = drawOwnWrites(t, h, state, r+1)
		}
		for range 32 {
			req := drawRequest(t, h)
			baseDetail, resultDetail := details(req)
			require.LessOrEqual(t, baseDetail, resultDetail)
			parts, los := readParts(t, h, req, r, own, baseDetail)
			got, err := selectPairs(req, parts)
			require.NoError(t, err)
			for _, kv := range got.Kvs {
				if !isUnread(kv) {
					continue
				}
				require.NotEqual(t, detailValues, baseDetail)
				m := h.owner[string(kv.Key)]
				stored := h.memberState(m, los[m])[string(kv.Key)]
				require.NotNil(t, stored, "only what is in a base is unread")
				if resultDetail > baseDetail {
					kv.ModRevision, kv.CreateRevision, kv.Version, kv.Lease = stored.ModRevision, stored.CreateRevision, stored.Version, stored.Lease
				}
				if kv.Value = nil; resultDetail == detailValues {
					kv.Value = stored.Value
				}
			}
			if req.KeysOnly {
				stripPairs(got.Kvs)
			}
			requireSame(t, etcdRange(req, state), got, req)
		}
		require.Equal(t, before, clones(h.members...), "events were changed")
	})
}

// withDetail reduces pairs to a detail level. At detailKeys, their revisions
// are meaningless.
func withDetail(level detail, kvs []*mvccpb.KeyValue) []*mvccpb.KeyValue {
	if level == detailValues {
		return kvs
	}
	var reduced []*mvccpb.KeyValue
	for _, kv := range kvs {
		kv = proto.Clone(kv).(*mvccpb.KeyValue)
		if level == detailKeys {
			kv = &mvccpb.KeyValue{Key: kv.Key, ModRevision: -1, CreateRevision: -2, Version: -3}
		}
		setUnread(kv)
		reduced = append(reduced, kv)
	}
	return reduced
}

func TestDetailLevels(t *testing.T) {
	for name, tc := range map[string]struct {
		req                      *pb.RangeRequest
		baseDetail, resultDetail detail
	}{
		"list":                 {&pb.RangeRequest{}, detailValues, detailValues},
		"page":                 {&pb.RangeRequest{Limit: 500}, detailValues, detailValues},
		"count":                {&pb.RangeRequest{CountOnly: true, SortTarget: pb.RangeRequest_VALUE}, detailKeys, detailKeys},
		"keys":                 {&pb.RangeRequest{KeysOnly: true}, detailKeys, detailHeaders},
		"page of keys":         {&pb.RangeRequest{KeysOnly: true, Limit: 500}, detailKeys, detailHeaders},
		"keys by value":        {&pb.RangeRequest{KeysOnly: true, SortTarget: pb.RangeRequest_VALUE}, detailValues, detailValues},
		"keys by age":          {&pb.RangeRequest{KeysOnly: true, SortTarget: pb.RangeRequest_CREATE}, detailHeaders, detailHeaders},
		"new keys":             {&pb.RangeRequest{KeysOnly: true, MinModRevision: 7}, detailHeaders, detailHeaders},
		"first created":        {&pb.RangeRequest{Limit: 1, SortTarget: pb.RangeRequest_CREATE, SortOrder: pb.RangeRequest_ASCEND}, detailHeaders, detailValues},
		"first created, later": {&pb.RangeRequest{Limit: 1, SortTarget: pb.RangeRequest_CREATE, MaxCreateRevision: 7}, detailHeaders, detailValues},
		"last key":             {&pb.RangeRequest{Limit: 1, SortOrder: pb.RangeRequest_DESCEND}, detailKeys, detailValues},
		"backwards":            {&pb.RangeRequest{SortOrder: pb.RangeRequest_DESCEND}, detailValues, detailValues},
		"new":                  {&pb.RangeRequest{MinCreateRevision: 7}, detailHeaders, detailValues},
		"greatest":             {&pb.RangeRequest{Limit: 1, SortTarget: pb.RangeRequest_VALUE, SortOrder: pb.RangeRequest_DESCEND}, detailValues, detailValues},
		"cut, then sorted":     {&pb.RangeRequest{Limit: 9, SortTarget: pb.RangeRequest_MOD}, detailValues, detailValues},
		"all, sorted":          {&pb.RangeRequest{SortTarget: pb.RangeRequest_MOD}, detailValues, detailValues},
	} {
		baseDetail, resultDetail := details(tc.req)
		require.Equal(t, []detail{tc.baseDetail, tc.resultDetail}, []detail{baseDetail, resultDetail}, name)
	}
}

// The unread marker differs from every real value, including empty ones.
func TestUnread(t *testing.T) {
	kv := &mvccpb.KeyValue{}
	require.False(t, isUnread(kv))
	for _, value := range [][]byte{{}, {0}, make([]byte, 0, 1), make([]byte, 0, 9)} {
		kv.Value = value
		require.False(t, isUnread(kv))
	}
	setUnread(kv)
	require.True(t, isUnread(kv))
	require.Empty(t, kv.Value)
}
