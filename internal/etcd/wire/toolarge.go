package wire

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"
	"strconv"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
)

// httpTooLarge is the text in gRPC's error when an HTTP proxy rejects a request for its size. gRPC
// gives that error the code Unknown.
const httpTooLarge = "413 (Request Entity Too Large)"

// attempt is a write that was handed to gRPC.
type attempt struct {
	request   []byte // request is the encoded request, before compression.
	responded bool   // responded is set if the server sent headers.
}

var numbers = regexp.MustCompile(`\d+`)

// rejected reports whether a ResourceExhausted error proves that the request was not applied.
// etcd's own errors prove it. gRPC's size errors are ambiguous, because they may refer to the
// request or to its response. To tell which, rejected may use call, which repeats the call with an
// additional option, to send a harmless message of the same size.
func (a *attempt) rejected(err error, call func(grpc.CallOption) error) bool {
	if errors.As(rpctypes.Error(err), new(rpctypes.EtcdError)) {
		return true
	}
	if !messageTooLarge(err) || !a.hasSizeIn(err) {
		return false
	}
	// The error's size matches the request. If the server sent no headers, it has rejected the
	// request. If it did, it may have applied the request and sent a response of a similar
	// size. But etcd's TLS port also sends headers before it rejects a request, so a probe of
	// the same size decides.
	return !a.responded || messageTooLarge(call(grpc.ForceCodecV2(probeCodec{a.request})))
}

// probeCodec encodes a corrupted copy of a request, which no server can decode. The copy has the
// request's size, so it tests the server's size limit, but it can have no effect.
type probeCodec struct{ request []byte }

// Marshal implements encoding.CodecV2.
func (c probeCodec) Marshal(any) (mem.BufferSlice, error) {
	const invalidTag = 0 // Protobuf has no field 0, so no server can decode a message that starts with this tag.
	return mem.BufferSlice{mem.SliceBuffer{invalidTag}, mem.SliceBuffer(c.request[min(1, len(c.request)):])}, nil
}

// Unmarshal implements encoding.CodecV2.
func (probeCodec) Unmarshal(mem.BufferSlice, any) error { return nil }

// Name returns an empty string, which keeps the default content type.
func (probeCodec) Name() string { return "" }

// hasSizeIn reports whether the size that gRPC names in err matches the request, so that the error
// may refer to the request rather than to its response. gRPC uses the same words for both, and they
// vary with its version and with compression. So hasSizeIn looks only at the last numbers in the
// message: an optional size, then the limit.
func (a *attempt) hasSizeIn(err error) bool {
	found := numbers.FindAllString(status.Convert(err).Message(), -1)
	if len(found) == 0 {
		return false
	}
	limit, _ := strconv.Atoi(found[len(found)-1])
	size := limit + 1
	if len(found) > 1 {
		size, _ = strconv.Atoi(found[len(found)-2])
	}
	// The server stops decompressing at the limit, so it reports limit+1 instead of the request's
	// real size.
	if size == limit+1 && len(a.request) > limit {
		return true
	}
	// Otherwise the size must equal the request's, plain or compressed. Any other size refers to a
	// response that a proxy could not pass on.
	return size == len(a.request) || size == gzipSize(a.request)
}

// gzipSize returns the size of a message after compression with gzip, the only compressor that etcd
// accepts. It returns -1 if that compressor is not registered with gRPC, or fails.
func gzipSize(raw []byte) int {
	gzip := encoding.GetCompressor("gzip")
	if gzip == nil {
		return -1
	}
	var packed bytes.Buffer
	w, err := gzip.Compress(&packed)
	if err != nil {
		return -1
	}
	if _, err = w.Write(raw); errors.Join(err, w.Close()) != nil {
		return -1
	}
	return packed.Len()
}

// DiscardedSize returns the size of a response that gRPC has discarded because it exceeds the
// call's limit. It parses the text of err, the only place where gRPC reports that size. ok is false
// for any other error.
func DiscardedSize(err error) (size int64, ok bool) {
	if !messageTooLarge(err) {
		return 0, false
	}
	_, err = fmt.Sscanf(status.Convert(err).Message(), "grpc: received message larger than max (%d", &size)
	return size, err == nil
}
