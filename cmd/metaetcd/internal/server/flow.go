package server

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/audit"
	"github.com/metaetcd/metaetcd/internal/fair"
)

// senders tells who has sent a call: a user or, without a login, a connection.
// Its interceptors put that into the context, for the limits of the server and of
// the library. It grants nothing.
type senders struct {
	recipients *recipients
	user       func(context.Context) string // may be nil
}

// knownLogin is the last user that a connection has proved to be. It saves
// verifying each token twice.
type knownLogin struct {
	tokens []string // none for a certificate
	client fair.Client
}

// loginOf returns the login of a call on conn, or nil.
func (s senders) loginOf(ctx context.Context, conn *clientConn) *knownLogin {
	if s.user == nil {
		return nil
	}
	if known := conn.login.Load(); known != nil && slices.Equal(known.tokens, tokensOf(ctx)) {
		return known
	}
	user := s.user(ctx)
	if user == "" {
		return nil
	}
	known := &knownLogin{tokens: tokensOf(ctx), client: fair.User(user)}
	conn.login.Store(known)
	return known
}

func tokensOf(ctx context.Context) []string {
	if tokens := metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC); len(tokens) > 0 {
		return tokens
	}
	return metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameSwagger)
}

// withClient returns a context whose requests count for the sender of a call on conn.
func (s senders) withClient(ctx context.Context, conn *clientConn) context.Context {
	if conn == nil { // it has left
		return ctx
	}
	if login := s.loginOf(ctx, conn); login != nil {
		return fair.WithClient(ctx, login.client)
	}
	return fair.WithClient(ctx, conn.client)
}

func (s senders) unary(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
	return handler(s.withClient(ctx, s.recipients.of(ctx).conn), req)
}

func (s senders) stream(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
	ctx := ss.Context()
	return handler(srv, streamOfClient{ss, s.withClient(ctx, s.recipients.of(ctx).conn)})
}

type streamOfClient struct {
	grpc.ServerStream
	ctx context.Context
}

// Context implements grpc.ServerStream.
func (s streamOfClient) Context() context.Context { return s.ctx }

// origin describes the connection of a call for the audit log.
func (s senders) origin(ctx context.Context) (from audit.Origin) {
	conn := s.recipients.of(ctx).conn
	if conn == nil {
		return from
	}
	from.Client = conn.RemoteAddr().String()
	if conn.tls != nil && len(conn.tls.VerifiedChains) > 0 {
		from.Certificate = conn.tls.VerifiedChains[0][0].Subject.CommonName
	}
	return from
}

// headBytes is how much of a request the server reads before it admits it.
const headBytes = 4 << 10

// membersOfHead returns the members of the keys in the first bytes of an encoded
// request. Keys precede their values, so the requests for a hung member can wait
// unread while the same client's other requests pass them. JSON and compressed
// requests have no such head, so all such requests of one client are one flow until
// they are read.
func membersOfHead(library fair.Process, kind protoreflect.MessageDescriptor, head []byte) (members fair.Members) {
	for {
		number, wireType, n := protowire.ConsumeTag(head)
		if n < 0 {
			return members
		}
		head = head[n:]
		length, n := protowire.ConsumeVarint(head) // etcd's requests have no fixed-size fields
		if n < 0 {
			return members
		}
		head = head[n:]
		field := kind.Fields().ByNumber(number)
		if wireType != protowire.BytesType {
			if field != nil && field.Name() == "serializable" && length != 0 {
				members |= fair.Serializable
			}
			continue
		}
		content := head[:min(length, uint64(len(head)))]
		head = head[len(content):]
		switch {
		case field == nil:
		case field.Message() != nil:
			members |= membersOfHead(library, field.Message(), content)
		case field.Name() == "key" && uint64(len(content)) == length:
			members |= library.MembersOf(&pb.PutRequest{Key: content})
		}
	}
}
