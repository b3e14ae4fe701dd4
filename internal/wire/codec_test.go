package wire

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/request"
)

// decode has a message arrive in two frames.
func decode(t *testing.T, sent, got proto.Message) {
	t.Helper()
	b, err := proto.Marshal(sent)
	require.NoError(t, err)
	require.NoError(t, newCodec().Unmarshal(mem.BufferSlice{mem.SliceBuffer(b[:len(b)/2]), mem.SliceBuffer(b[len(b)/2:])}, got))
}

// Requests that gRPC still has, and answers that were decoded, stay as they are while buffers are used again.
func TestCodecKeepsMessagesApart(t *testing.T) {
	codec := newCodec()
	for i, size := range []int{1, 2 * leastBuffer, leastBuffer / 2, mostBuffer + 1, 0, leastBuffer} {
		value := bytes.Repeat([]byte{byte(i + 1)}, size)
		req := request.Only(request.Put(&pb.PutRequest{Value: value}))
		sent, err := codec.Marshal(req)
		require.NoError(t, err)

		put := &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{PrevKv: &mvccpb.KeyValue{Value: value}}}
		resp, got := &pb.TxnResponse{Responses: []*pb.ResponseOp{{Response: put}}}, &pb.TxnResponse{}
		decode(t, resp, got)
		event, seen := &pb.WatchResponse{Events: []*mvccpb.Event{{Kv: put.ResponsePut.PrevKv}}}, &pb.WatchResponse{}
		decode(t, event, seen)
		list, listed := &pb.RangeResponse{Kvs: []*mvccpb.KeyValue{put.ResponsePut.PrevKv}}, &pb.RangeResponse{}
		decode(t, list, listed)

		t.Cleanup(func() {
			defer sent.Free()
			arrived := &pb.TxnRequest{}
			require.NoError(t, proto.Unmarshal(sent.Materialize(), arrived))
			require.True(t, proto.Equal(req, arrived))
			require.True(t, proto.Equal(resp, got))
			require.True(t, proto.Equal(event, seen))
			require.True(t, proto.Equal(list, listed))
		})
	}
}
