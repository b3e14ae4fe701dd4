package placement

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/format"
)

// The ranking equals that of a table of all prefixes, and stays small.
func TestRankingAgainstModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		sizes := rapid.MapOf(rapid.StringMatching(`[.a/]{1,6}`), rapid.Int64Range(1, 9)).Draw(t, "sizes")
		r := ranking{separator: '/', depth: rapid.IntRange(1, 4).Draw(t, "depth"), top: rapid.IntRange(0, 6).Draw(t, "top")}
		model := map[string]Prefix{}
		for _, key := range slices.Sorted(maps.Keys(sizes)) {
			r.add([]byte(key), Size{1, sizes[key]})
			require.LessOrEqual(t, len(r.open)+len(r.largest), r.depth+1+r.top)

			segments := strings.SplitAfter(key, "/")
			prefix := strings.Join(segments[:min(r.depth, len(segments)-1)], "")
			model[prefix] = Prefix{format.QuotedKey(prefix), Size{model[prefix].Keys + 1, model[prefix].Bytes + sizes[key]}}
		}
		want := append([]Prefix{}, slices.SortedFunc(maps.Values(model), largerFirst)...)
		require.Equal(t, want[:min(len(want), r.top)], r.result())
	})
}

// pagedKV serves sorted keys, and enforces the client's limit as gRPC does.
type pagedKV struct {
	pb.KVClient
	kvs               []*mvccpb.KeyValue
	requests, largest int // largest is in bytes, of the pages with several keys
}

func (p *pagedKV) Range(_ context.Context, req *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	p.requests++
	at, _ := slices.BinarySearchFunc(p.kvs, req.Key, func(kv *mvccpb.KeyValue, key []byte) int { return slices.Compare(kv.Key, key) })
	end := min(len(p.kvs), at+int(req.Limit))
	page := &pb.RangeResponse{Kvs: p.kvs[at:end], More: end < len(p.kvs)}
	for _, opt := range opts {
		if limit, ok := opt.(grpc.MaxRecvMsgSizeCallOption); ok && proto.Size(page) > limit.MaxRecvMsgSize {
			return nil, status.Error(codes.ResourceExhausted, "grpc: received message larger than max")
		}
	}
	if len(page.Kvs) > 1 {
		p.largest = max(p.largest, proto.Size(page))
	}
	return page, nil
}

func TestPagesAreBoundedWhenValuesGrow(t *testing.T) {
	kv, value := &pagedKV{}, make([]byte, maxPageBytes+1)
	for _, run := range []struct{ keys, bytes int }{{20_000, 10}, {100, 1 << 20}, {1, len(value)}, {20_000, 10}} {
		for range run.keys {
			kv.kvs = append(kv.kvs, &mvccpb.KeyValue{Key: fmt.Appendf(nil, "%06d", len(kv.kvs)), Value: value[:run.bytes]})
		}
	}
	var got []*mvccpb.KeyValue
	require.NoError(t, eachKey(t.Context(), kv, time.Minute, func(kv *mvccpb.KeyValue) { got = append(got, kv) }))
	require.True(t, slices.Equal(kv.kvs, got), "each key once, in order")
	require.LessOrEqual(t, kv.largest, maxPageBytes)
	require.Less(t, kv.requests, 200)
}
