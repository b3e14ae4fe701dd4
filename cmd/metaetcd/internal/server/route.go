package server

import (
	"bytes"
	"context"
	"encoding/binary"
	"io"
	"net/http"
	"strings"

	"google.golang.org/grpc"
)

// routeGRPC passes gRPC requests to server, and all others to other.
func routeGRPC(server *grpc.Server, maxMessageBytes int, other http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ProtoMajor != 2 || !strings.Contains(r.Header.Get("Content-Type"), "application/grpc") {
			other.ServeHTTP(w, r)
			return
		}
		body := newPacedBody(r.Context(), r.Body, maxMessageBytes)
		r = r.WithContext(context.WithValue(r.Context(), pacedBodyKey{}, body))
		r.Body = body
		server.ServeHTTP(w, r)
	})
}

// pacedBody is the body of a gRPC request. grpc.Server.ServeHTTP would read it
// into memory as fast as the client sends. pacedBody stays at most
// maxUnreadMessages ahead of the handler, so that flow control stops the client.
type pacedBody struct {
	body     io.ReadCloser
	maxBytes int64
	message  io.Reader     // the rest of the current message
	unread   chan struct{} // one item for each message ahead of the handler
	open     context.Context
	close    context.CancelFunc
}

type pacedBodyKey struct{}

// maxUnreadMessages lets gRPC check that a unary request has only one message.
const maxUnreadMessages = 2

func newPacedBody(ctx context.Context, body io.ReadCloser, maxBytes int) *pacedBody {
	b := &pacedBody{body: body, maxBytes: int64(maxBytes), message: http.NoBody, unread: make(chan struct{}, maxUnreadMessages)}
	b.open, b.close = context.WithCancel(ctx)
	return b
}

// Read implements io.Reader.
func (b *pacedBody) Read(p []byte) (int, error) {
	for {
		if n, err := b.message.Read(p); err != io.EOF {
			return n, err
		} else if n > 0 {
			return n, nil
		}
		select {
		case b.unread <- struct{}{}:
		case <-b.open.Done():
			return 0, http.ErrBodyReadAfterClose
		}
		header := make([]byte, 5) // a flag, and the message's length
		if _, err := io.ReadFull(b.body, header); err != nil {
			return 0, err
		}
		// gRPC rejects an oversized message when it gets to its header.
		length := min(int64(binary.BigEndian.Uint32(header[1:])), b.maxBytes)
		b.message = io.MultiReader(bytes.NewReader(header), io.LimitReader(b.body, length))
	}
}

// Close implements io.Closer.
func (b *pacedBody) Close() error {
	b.close()
	return b.body.Close()
}

// paceStream reports each message that a handler receives to its pacedBody.
func paceStream(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	if body, ok := ss.Context().Value(pacedBodyKey{}).(*pacedBody); ok {
		ss = pacedStream{ss, body}
	}
	return handler(srv, ss)
}

type pacedStream struct {
	grpc.ServerStream
	body *pacedBody
}

// RecvMsg implements grpc.ServerStream.
func (s pacedStream) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if err == nil {
		<-s.body.unread
	}
	return err
}
