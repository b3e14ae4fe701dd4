package wire

import (
	"bytes"
	"errors"
	"regexp"
	"strconv"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/status"
)

// httpTooLarge is how gRPC quotes the status with which an HTTP proxy rejects a
// request for its size. gRPC gives that error the code Unknown.
const httpTooLarge = "413 (Request Entity Too Large)"

// attempt is a write that was handed to gRPC.
type attempt struct {
	request   []byte // encoded, before compression
	responded bool   // the server began to send a response
}

var numbers = regexp.MustCompile(`\d+`)

// rejected reports whether a ResourceExhausted error proves that the request
// was not applied. Etcd's own errors do. gRPC uses the same words for a request
// and for a response that is too large, and they vary with its version and with
// compression. So the decision rests on the error's numbers: an optional size,
// then the limit.
func (a attempt) rejected(err error) bool {
	if errors.As(rpctypes.Error(err), new(rpctypes.EtcdError)) {
		return true
	}
	found := numbers.FindAllString(status.Convert(err).Message(), -1)
	if a.responded || !messageTooLarge(err) || len(found) == 0 {
		return false
	}
	limit, _ := strconv.Atoi(found[len(found)-1])
	size := limit + 1
	if len(found) > 1 {
		size, _ = strconv.Atoi(found[len(found)-2])
	}
	if size == limit+1 && len(a.request) > limit { // decompression stops at the limit, so the size is unknown
		return true
	}
	// Any other size is that of a response, which a proxy could not pass on.
	return size == len(a.request) || size == gzipSize(a.request)
}

// gzipSize returns the size of a message after gRPC's gzip, the only compressor
// that etcd accepts, or -1 if the process does not have it.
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
