package bridge

import (
	"context"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

// invoke runs one unary call on the caller's goroutine. method is a method
// expression, because a method value would allocate on every call.
func invoke[S any, Req, Resp proto.Message](
	ctx context.Context, lifecycle *Lifecycle, name string, s S, method func(S, context.Context, Req) (Resp, error),
	in Req, opts []grpc.CallOption,
) (none Resp, _ error) {
	if err := ctx.Err(); err != nil {
		return none, toStatus(err)
	}
	if lifecycle.ended() {
		return none, errClosing
	}
	call := &call{method: name}
	callCtx, stop := lifecycle.withContext(call.serverContext(ctx))
	defer stop()
	out, err := method(s, callCtx, proto.CloneOf(in))
	call.fillCallOptions(opts)
	if err != nil {
		return none, lifecycle.toStatus(ctx, err)
	}
	return copyResponse(in, out), nil
}

// errHeaderSent matches the error of gRPC's own transport.
var errHeaderSent = status.Error(codes.Internal, "transport: SendHeader called multiple times")

// call holds the metadata that a server sends with its response. It is the
// grpc.ServerTransportStream of the server's context, so grpc.SetHeader,
// SendHeader, SetTrailer and Method work as over a connection. It is safe for
// concurrent use.
type call struct {
	method string

	mu      sync.Mutex
	header  metadata.MD
	trailer metadata.MD
	sent    bool
	onSend  func() // if set, called once, under mu, when the header is sent
}

// serverContext derives the server's context from the caller's.
func (c *call) serverContext(ctx context.Context) context.Context {
	out, sends := metadata.FromOutgoingContext(ctx)
	_, carries := metadata.FromIncomingContext(ctx) // The caller may itself be serving a call.
	if sends {
		ctx = metadata.NewOutgoingContext(ctx, nil)
	}
	if sends || carries {
		ctx = metadata.NewIncomingContext(ctx, out)
	}
	return grpc.NewContextWithServerTransportStream(ctx, c)
}

// fillCallOptions stores the metadata for the grpc.Header and grpc.Trailer
// options.
func (c *call) fillCallOptions(opts []grpc.CallOption) {
	for _, o := range opts {
		switch o := o.(type) {
		case grpc.HeaderCallOption:
			*o.HeaderAddr = c.sendHeader()
		case grpc.TrailerCallOption:
			*o.TrailerAddr = c.trailers()
		}
	}
}

// Method implements grpc.ServerTransportStream.
func (c *call) Method() string { return c.method }

// SetHeader implements grpc.ServerTransportStream.
func (c *call) SetHeader(md metadata.MD) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.sent {
		return errHeaderSent
	}
	c.header = metadata.Join(c.header, md)
	return nil
}

// SendHeader implements grpc.ServerTransportStream.
func (c *call) SendHeader(md metadata.MD) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.sent {
		return errHeaderSent
	}
	c.header = metadata.Join(c.header, md)
	c.sendHeaderLocked()
	return nil
}

// SetTrailer implements grpc.ServerTransportStream.
func (c *call) SetTrailer(md metadata.MD) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.trailer = metadata.Join(c.trailer, md)
	return nil
}

// sendHeader sends the header if it has not been sent, and returns it.
func (c *call) sendHeader() metadata.MD {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sendHeaderLocked()
	return c.header
}

func (c *call) sendHeaderLocked() {
	if c.sent {
		return
	}
	c.sent = true
	if c.onSend != nil {
		c.onSend()
	}
}

func (c *call) trailers() metadata.MD {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.trailer
}
