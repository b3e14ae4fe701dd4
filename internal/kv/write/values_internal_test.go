package write

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

func TestSharedValues(t *testing.T) {
	key := []byte("/id")
	v := sharedValues{entries: map[string]*sharedValue{}}
	stateAt := func(memberMod, version int64) translate.State {
		return translate.State{KV: &mvccpb.KeyValue{Value: []byte("read"), Version: version}, MemberMod: memberMod, HasValue: true}
	}
	put := func(pinned translate.State, rev int64) {
		req := &pb.PutRequest{Key: key, Value: []byte("put")}
		v.applyWrite(translate.Step{Put: req}, pinned, member.CommittedWrite{Stamp: 10 * rev, Rev: rev})
	}
	expect := func(value string, version, memberMod int64, why string) {
		t.Helper()
		s, _, found := v.get(key)
		require.True(t, found, why)
		require.Equal(t, value, string(s.KV.GetValue()), why)
		require.Equal(t, version, s.KV.GetVersion(), why)
		require.Equal(t, memberMod, s.MemberMod, why)
	}

	v.learn(key, stateAt(1, 1), 1)
	releaseFirst, releaseSecond := v.hold([][]byte{key}), v.hold([][]byte{key})
	_, _, found := v.get(key)
	require.False(t, found, "nobody needed the value when it was read")

	v.learn(key, stateAt(3, 7), 4)
	v.learn(key, stateAt(2, 6), 2)
	expect("read", 7, 3, "a late read is ignored")
	put(stateAt(3, 1), 5)
	expect("put", 8, 5, "the cache knows only a lower bound of the version")
	put(stateAt(0, 8), 7)
	expect("put", 8, 5, "the put may have overwritten others")
	put(stateAt(7, 9), 8)
	expect("put", 8, 5, "the put has replaced another state")
	v.applyWrite(translate.Step{Delete: &pb.DeleteRangeRequest{Key: key}}, stateAt(8, 10), member.CommittedWrite{Rev: 10})
	put(translate.State{}, 9)
	expect("", 0, 0, "a late outcome is ignored")
	put(translate.State{}, 11)
	releaseFirst()
	expect("put", 1, 11, "the put has created the key")

	releaseSecond()
	require.Empty(t, v.entries)
}
