package wire

import (
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"

	"github.com/metaetcd/metaetcd/internal/request"
)

// codec is another codec, made faster for batches and lists.
type codec struct{ encoding.CodecV2 }

func newCodec() codec { return codec{protoCodec()} }

func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	txn, ok := v.(*pb.TxnRequest)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	buf := buffers.Get(0)
	var err error
	if *buf, err = request.AppendTxn(*buf, txn); err != nil {
		return nil, err
	}
	return mem.BufferSlice{mem.NewBuffer(buf, &buffers)}, nil
}

func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	buf := data.MaterializeToBuffer(&buffers)
	defer buf.Free()
	switch v := v.(type) {
	case *pb.TxnResponse:
		return request.UnmarshalTxn(buf.ReadOnlyData(), v)
	case *pb.RangeResponse:
		return request.UnmarshalRange(buf.ReadOnlyData(), v)
	}
	return c.CodecV2.Unmarshal(mem.BufferSlice{buf}, v)
}

// Name is empty, so that the content type stays what it is by default.
func (codec) Name() string { return "" }

// buffers goes around gRPC's own pool, which clears a whole mebibyte for each message above 32 KiB: batches and lists are often just above that.
var buffers bufferPool

// bufferPool is a mem.BufferPool whose buffers are not cleared.
type bufferPool struct{ free sync.Pool }

const (
	leastBuffer = 4 << 10 // gRPC does not give back small ones
	mostBuffer  = 2 << 20 // larger ones are rare, and are not kept
)

func (p *bufferPool) Get(length int) *[]byte {
	buf, _ := p.free.Get().(*[]byte)
	if buf == nil || cap(*buf) < length {
		return new(make([]byte, length, max(length, leastBuffer)))
	}
	*buf = (*buf)[:length]
	return buf
}

func (p *bufferPool) Put(buf *[]byte) {
	if cap(*buf) <= mostBuffer {
		p.free.Put(buf)
	}
}

// protoCodec is the codec that gRPC uses by default, or what the process has registered in its place.
func protoCodec() encoding.CodecV2 {
	if c := encoding.GetCodecV2(proto.Name); c != nil {
		return c
	}
	return codecV1{encoding.GetCodec(proto.Name)}
}

// codecV1 makes a CodecV2 of an older codec.
type codecV1 struct{ encoding.Codec }

func (c codecV1) Marshal(v any) (mem.BufferSlice, error) {
	b, err := c.Codec.Marshal(v)
	if err != nil {
		return nil, err
	}
	return mem.BufferSlice{mem.SliceBuffer(b)}, nil
}

func (c codecV1) Unmarshal(data mem.BufferSlice, v any) error {
	return c.Codec.Unmarshal(data.Materialize(), v)
}
