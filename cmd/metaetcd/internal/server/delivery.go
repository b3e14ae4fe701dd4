package server

import (
	"context"
	"crypto/rand"
	"net/http"
	"runtime"
	"time"

	gwruntime "github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"go.uber.org/zap"
	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
)

// A client that other lists wait for has deliveryTimeout to receive a response,
// plus a second for every deliveryRate bytes. Then it is disconnected.
const (
	deliveryTimeout = 30 * time.Second
	deliveryRate    = 10 << 20
)

// recipient is the client of a call.
type recipient struct {
	conn *clientConn
	// served is set for a call of the gateway, which still has to send the JSON
	// after it has received the response. It ends with the HTTP request.
	served context.Context
}

// gatewayCallKey is the metadata that carries the ID of a gateway call.
const gatewayCallKey = "metaetcd-gateway-call"

// announce makes the client of an HTTP request known as the recipient of the
// gateway's call, until the caller calls done.
func (b *listBudget) announce(r *http.Request) (done func()) {
	addr, _ := r.Context().Value(http.LocalAddrContextKey).(localAddr)
	served, cancel := context.WithCancel(context.WithoutCancel(r.Context()))
	id := rand.Text()
	r.Header.Set(gwruntime.MetadataHeaderPrefix+gatewayCallKey, id)
	b.gateways.Store(id, recipient{addr.conn, served})
	return func() {
		b.gateways.Delete(id)
		cancel()
	}
}

// recipientOf returns the client of a call. conn is nil if it has left.
func (b *listBudget) recipientOf(ctx context.Context) (to recipient) {
	if p, ok := peer.FromContext(ctx); ok {
		if addr, ok := p.LocalAddr.(localAddr); ok {
			return recipient{conn: addr.conn}
		}
	}
	for _, id := range metadata.ValueFromIncomingContext(ctx, gatewayCallKey) {
		if found, ok := b.gateways.Load(id); ok {
			to, _ = found.(recipient)
		}
	}
	return to
}

// hold takes over a list's share of the budget. It keeps as much as resp needs
// until the client has received it, and returns the message for gRPC to send.
func (b *listBudget) hold(ctx context.Context, resp proto.Message, share int64) proto.Message { //nolint:contextcheck // the delivery outlives the call
	size, to := int64(proto.Size(resp)), b.recipientOf(ctx)
	if size <= smallList || to.conn == nil {
		b.release(share)
		return resp
	}
	kept := min(size, share)
	b.release(share - kept)
	sending, sent := context.WithCancel(to.conn.open)
	delivered := sending
	if to.served != nil {
		delivered = to.served
	}
	go func() {
		b.awaitDelivery(delivered, to.conn, deliveryTimeout+time.Duration(size/deliveryRate)*time.Second)
		if kept == b.maxShare() {
			// The collector has paced itself by this list, and would let the
			// next one pile up on its garbage.
			runtime.GC()
		}
		b.release(kept)
	}()
	return &heldResponse{resp, sent}
}

// awaitDelivery returns when ctx ends. It closes conn if other lists are
// waiting after the timeout.
func (b *listBudget) awaitDelivery(ctx context.Context, conn *clientConn, timeout time.Duration) {
	for wait := timeout; ; wait = time.Second {
		select {
		case <-ctx.Done():
			return
		case <-time.After(wait):
		}
		if b.waiting.Load() > 0 {
			b.logger.Warn("disconnecting a client that does not read its response", zap.Stringer("client", conn.RemoteAddr()))
			_ = conn.Close()
			return
		}
	}
}

// heldResponse is a response that reports when it has been sent. gRPC only
// queues a response, but it returns the buffer to its pool after the last byte.
// So a heldResponse acts as the pool of its own buffer.
type heldResponse struct {
	proto.Message
	sent func()
}

// Get implements mem.BufferPool.
func (*heldResponse) Get(length int) *[]byte { return new(make([]byte, length)) }

// Put implements mem.BufferPool.
func (h *heldResponse) Put(*[]byte) { h.sent() }

// codec is gRPC's codec for protobuf, with support for heldResponse.
type codec struct{ encoding.CodecV2 }

func newCodec() codec { return codec{encoding.GetCodecV2(grpcproto.Name)} }

// Marshal implements encoding.CodecV2.
func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	held, ok := v.(*heldResponse)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	data, err := proto.Marshal(held.Message)
	if err != nil {
		held.sent()
		return nil, err
	}
	// The pool must not keep the decoded pairs alive during the transfer.
	return mem.BufferSlice{mem.NewBuffer(&data, &heldResponse{sent: held.sent})}, nil
}
