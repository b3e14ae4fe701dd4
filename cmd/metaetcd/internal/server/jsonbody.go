package server

import (
	"context"
	"io"
	"net/http"
	"sync"
	"time"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc/metadata"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/fair"
)

// jsonBody is the body of a request to the gateway. It limits the size of each
// value, and has the intake admit the large ones. A limit on the body would end
// long streams, and one on websocket messages would miss a value that spans many.
type jsonBody struct {
	request  *http.Request
	body     io.ReadCloser
	response http.ResponseWriter
	intake   *intake
	senders  senders
	maxBytes int64
	// abort ends the request. The gateway would keep a stream open and silent
	// after an error in its body.
	abort context.CancelCauseFunc

	decoding bool
	read     int64 // of the current value
	large    bool  // the value has reached the window
	rejected error

	mu     sync.Mutex // a stream's decoder can outlive the request
	ticket *ticket    // of the latest value
	ended  bool
}

// value runs decode, which reads one value. The value stays charged until the
// next begins or the request ends.
func (b *jsonBody) value(decode func() error) error {
	b.setTicket(nil)
	b.decoding, b.large, b.read = true, false, 0
	err := decode()
	b.decoding = false
	b.mu.Lock()
	defer b.mu.Unlock()
	if rejected := b.ticket.arrived(); rejected != nil {
		b.rejected = rejected
	}
	if b.rejected != nil {
		b.abort(b.rejected)
		return b.rejected
	}
	return err
}

// Read implements io.Reader.
func (b *jsonBody) Read(p []byte) (int, error) {
	if !b.decoding { // the gateway discards the rest of a body
		return b.body.Read(p)
	}
	if b.read == window && !b.large {
		b.large, b.rejected = true, b.admit()
	}
	if b.read == b.maxBytes {
		b.rejected = rpctypes.ErrGRPCRequestTooLarge
	}
	if b.rejected != nil {
		return 0, b.rejected
	}
	limit := int64(window)
	if b.large {
		limit = b.maxBytes
	}
	n, err := b.body.Read(p[:min(int64(len(p)), limit-b.read)])
	b.read += int64(n)
	return n, err
}

func (b *jsonBody) admit() error {
	size := b.maxBytes
	if b.request.ContentLength > 0 {
		size = min(size, b.request.ContentLength)
	}
	login := metadata.MD{} // as the gateway will pass it on
	login.Set(rpctypes.TokenFieldNameSwagger, b.request.Header.Values("Authorization")...)
	login.Set(rpctypes.TokenFieldNameGRPC, b.request.Header.Values(runtime.MetadataHeaderPrefix+rpctypes.TokenFieldNameGRPC)...)
	conn := connOfRequest(b.request)
	ctx := b.senders.withClient(metadata.NewIncomingContext(b.request.Context(), login), conn)
	t, err := b.intake.admit(ctx, conn, fair.AnyMembers, size, func() {
		b.abort(rpctypes.ErrGRPCRequestTooManyRequests)
		_ = http.NewResponseController(b.response).SetReadDeadline(time.Now())
	})
	b.setTicket(t)
	return err
}

func (b *jsonBody) setTicket(t *ticket) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.ticket.release()
	b.ticket = t
	if b.ended {
		t.release()
	}
}

// Close implements io.Closer.
func (b *jsonBody) Close() error { return b.body.Close() }

// end releases the ticket. The response must not be used afterwards.
func (b *jsonBody) end() {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.ended = true
	b.ticket.release()
}
