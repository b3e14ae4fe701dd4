package request_test

import (
	"bytes"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/request"
)

// fill sets some fields of a message. It goes by the descriptor, so that a field which etcd adds is tested, too.
func fill(t *rapid.T, m protoreflect.Message, depth int) {
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		switch f := fields.Get(i); {
		case depth == 0 && f.Message() != nil, rapid.IntRange(0, 2).Draw(t, "left out") == 0:
		case f.IsList():
			list := m.Mutable(f).List()
			for range rapid.IntRange(1, 3).Draw(t, "elements") {
				v := list.NewElement()
				fill(t, v.Message(), depth-1)
				for range rapid.IntRange(1, 2).Draw(t, "in a row") {
					list.Append(v)
				}
			}
		case f.Message() != nil:
			fill(t, m.Mutable(f).Message(), depth-1)
		default:
			m.Set(f, scalar(t, f.Kind()))
		}
	}
}

func scalar(t *rapid.T, kind protoreflect.Kind) protoreflect.Value {
	n := rapid.Int64().Draw(t, "number")
	switch kind {
	case protoreflect.BytesKind:
		size := rapid.OneOf(rapid.IntRange(0, 3), rapid.IntRange(100, 130), rapid.IntRange(16360, 16390)).Draw(t, "size")
		return protoreflect.ValueOf(bytes.Repeat([]byte{byte(n)}, size))
	case protoreflect.BoolKind:
		return protoreflect.ValueOf(n != 0)
	case protoreflect.EnumKind:
		return protoreflect.ValueOf(protoreflect.EnumNumber(n))
	case protoreflect.Uint64Kind:
		return protoreflect.ValueOf(uint64(n))
	}
	return protoreflect.ValueOf(n)
}

func TestAppendTxn(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		txn := &pb.TxnRequest{}
		fill(t, txn.ProtoReflect(), 4)
		b, err := request.AppendTxn([]byte("before"), txn)
		require.NoError(t, err)
		b, kept := bytes.CutPrefix(b, []byte("before"))
		require.True(t, kept)
		got := &pb.TxnRequest{}
		require.NoError(t, proto.Unmarshal(b, got))
		require.True(t, proto.Equal(txn, got))
		require.Equal(t, proto.Size(txn), len(b))
	})
}

func TestUnmarshalTxn(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		want := &pb.TxnResponse{}
		fill(t, want.ProtoReflect(), 4)
		b, err := proto.Marshal(want)
		require.NoError(t, err)
		if rapid.Bool().Draw(t, "broken") {
			b = b[:rapid.IntRange(0, len(b)).Draw(t, "length")]
		}
		got := &pb.TxnResponse{Responses: []*pb.ResponseOp{{}}}
		if proto.Unmarshal(b, want) != nil {
			require.Error(t, request.UnmarshalTxn(b, got))
			return
		}
		require.NoError(t, request.UnmarshalTxn(b, got))
		clear(b) // it is used again
		require.True(t, proto.Equal(want, got))
		for i := 1; i < len(got.Responses); i++ { // pairs are rewritten in place, so that reads must not be shared
			a, b := got.Responses[i-1], got.Responses[i]
			require.Equal(t, a.GetResponsePut() != nil && proto.Equal(a, b), a == b)
		}
	})
}
