package topology_test

import (
	"context"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
)

// A member is unreachable, and the caller's context interrupts a request to the
// coordinator. The error must name the member.
func TestErrorNamesUnreachableMember(t *testing.T) {
	w := newEtcdSet("a", "b")
	ctx, cancel := context.WithCancel(t.Context())
	var requestCount atomic.Int64
	coordinator := w.coordinator.Client(func(ctx context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if requestCount.Add(1) == 3 {
			cancel()
			<-ctx.Done()
			return nil, status.FromContextError(ctx.Err()).Err()
		}
		return do()
	})
	ms := w.members(nil, "a", "b")
	ms[1].KV = w.etcds["b"].Client(func(context.Context, proto.Message, func() (proto.Message, error)) (proto.Message, error) {
		return nil, status.Error(codes.Unavailable, "connection refused")
	})
	_, err := topology.Open(ctx, coordinator, ms, topology.Spec{Slots: 8})
	require.ErrorContains(t, err, "member b: ")
	require.ErrorContains(t, err, "connection refused")
	require.ErrorIs(t, err, context.Canceled)
	var named *wire.Error
	require.ErrorAs(t, err, &named)
	require.Equal(t, "b", named.Member)
}

// FindForeignKey finds a key written by another client wherever it is.
func TestFindForeignKey(t *testing.T) {
	w := newEtcdSet("a")
	kv := w.etcds["a"].Client(nil)
	write := func(key string, value []byte) {
		t.Helper()
		_, err := kv.Put(t.Context(), &pb.PutRequest{Key: []byte(key), Value: value})
		require.NoError(t, err)
	}
	for _, k := range []string{"b", "c", "d", "e", "f", "g", "h"} {
		write(k, format.Header{Stamp: 1 << 40, Create: 1}.Value([]byte("v")))
	}
	owned := func(key []byte) bool { return string(key) != "elsewhere" }
	find := func() string {
		t.Helper()
		foreign, _, err := topology.FindForeignKey(t.Context(), kv, owned, nil)
		require.NoError(t, err)
		return string(foreign)
	}
	require.Empty(t, find())
	for _, value := range []string{"", "a", "some foreign value!", "{}"} {
		for _, key := range []string{"a", "cc", "h"} {
			before, err := kv.Range(t.Context(), &pb.RangeRequest{Key: []byte(key)})
			require.NoError(t, err)
			write(key, []byte(value))
			foreign := find()
			require.Equal(t, key, foreign, "value %q", value)
			if len(before.Kvs) > 0 {
				write(key, before.Kvs[0].Value)
			} else {
				_, err := kv.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte(key)})
				require.NoError(t, err)
			}
		}
	}
	write("elsewhere", format.Header{Stamp: 5, Create: 5}.Value(nil))
	foreign := find()
	require.Equal(t, "elsewhere", foreign)
}
