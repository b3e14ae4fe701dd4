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
		sameAsProto(t, b, request.UnmarshalTxn, got)
		for i := 1; i < len(got.Responses); i++ { // pairs are rewritten in place, so that reads must not be shared
			a, b := got.Responses[i-1], got.Responses[i]
			require.Equal(t, a.GetResponsePut() != nil && proto.Equal(a, b), a == b)
		}
	})
}

// sameAsProto decodes bytes both ways, into messages that are not empty.
func sameAsProto[M proto.Message](t require.TestingT, b []byte, unmarshal func([]byte, M) error, got M) {
	want := proto.CloneOf(got)
	if proto.Unmarshal(b, want) != nil {
		require.Error(t, unmarshal(b, got))
		return
	}
	b = bytes.Clone(b)
	require.NoError(t, unmarshal(b, got))
	clear(b) // it is used again
	require.True(t, proto.Equal(want, got))
}

func TestUnmarshalRange(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		resp := &pb.RangeResponse{}
		fill(t, resp.ProtoReflect(), 2)
		b, err := proto.Marshal(resp)
		require.NoError(t, err)
		sameAsProto(t, b, request.UnmarshalRange, &pb.RangeResponse{More: true})
	})
}

func FuzzUnmarshal(f *testing.F) {
	for _, list := range []string{
		"\x12\x0e\x0a\x01k\x10\x01\x18\x02\x20\x03\x2a\x01v\x30\x04\x18\x01",
		"\x12\x05\x0a\x01k\x38\x01", // a field that is not known
		"\x12\x03\x2a\x02v",         // a value that is cut short
		"\x12\x03\x0a\x02k",         // and a key
		"\x12\x01\x10",
	} {
		f.Add([]byte(list))
		f.Add(append([]byte{0x1a, byte(2 + len(list)), 0x0a, byte(len(list))}, list...)) // in a transaction
	}
	f.Add([]byte("\x1a\x04\x0a\x00\x12\x00")) // an answer that says two things
	f.Fuzz(func(t *testing.T, b []byte) {
		sameAsProto(t, b, request.UnmarshalRange, &pb.RangeResponse{More: true})
		sameAsProto(t, b, request.UnmarshalTxn, &pb.TxnResponse{Succeeded: true})
	})
}
