package server

import (
	"context"
	"io"
	"net/http"
	"strings"

	"google.golang.org/grpc"
)

// routeGRPC passes gRPC requests to server, and all others to other.
func routeGRPC(server *grpc.Server, other http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !isGRPC(r) {
			other.ServeHTTP(w, r)
			return
		}
		body := newPacedBody(r.Context(), r.Body)
		r = r.WithContext(context.WithValue(r.Context(), pacedBodyKey{}, body))
		r.Body = body
		server.ServeHTTP(w, r)
	})
}

func isGRPC(r *http.Request) bool {
	return r.ProtoMajor == 2 && strings.Contains(r.Header.Get("Content-Type"), "application/grpc")
}

// pacedBody is the body of a gRPC request. grpc.Server.ServeHTTP would read it
// into memory as fast as the client sends. pacedBody yields only the bytes that
// the receiver asks for, so that flow control stops the client.
type pacedBody struct {
	body    io.ReadCloser
	allowed chan int
	left    int // of the bytes that were last allowed
	open    context.Context
	close   context.CancelFunc
}

type pacedBodyKey struct{}

func newPacedBody(ctx context.Context, body io.ReadCloser) *pacedBody {
	b := &pacedBody{body: body, allowed: make(chan int, 1)}
	b.open, b.close = context.WithCancel(ctx)
	return b
}

// allow lets gRPC read n more bytes. The caller has received all earlier ones.
// It does nothing if b is nil.
func (b *pacedBody) allow(n int) {
	if b == nil || n == 0 {
		return
	}
	select {
	case b.allowed <- n:
	default: // the body has ended
	}
}

// Read implements io.Reader.
func (b *pacedBody) Read(p []byte) (int, error) {
	if b.left == 0 {
		select {
		case b.left = <-b.allowed:
		case <-b.open.Done():
			return 0, http.ErrBodyReadAfterClose
		}
	}
	n, err := b.body.Read(p[:min(len(p), b.left)])
	b.left -= n
	return n, err
}

// Close implements io.Closer.
func (b *pacedBody) Close() error {
	b.close()
	return b.body.Close()
}
