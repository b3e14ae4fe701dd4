package server

import (
	"context"
	"errors"
	"io"
	"net/http"

	"github.com/gorilla/websocket"
	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	etcdgw "go.etcd.io/etcd/api/v3/etcdserverpb/gw"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	electiongw "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb/gw"
	lockgw "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb/gw"
)

// newGateway returns etcd's JSON gateway for the gRPC server behind conn. It
// limits each request, and each message of a stream, to maxBytes.
func newGateway(
	ctx context.Context, conn *grpc.ClientConn, maxBytes int64, in *intake, clients senders,
) (http.Handler, error) {
	marshaler := &runtime.HTTPBodyMarshaler{Marshaler: limitedJSON{Marshaler: &runtime.JSONPb{
		MarshalOptions: etcdJSON,
		DiscardUnknown: true,
	}}}
	mux := runtime.NewServeMux(runtime.WithMarshalerOption(runtime.MIMEWildcard, marshaler),
		// As in etcd, Grpc-Metadata-* headers become metadata. Clients use them to log in and
		// to require a leader, and recipients.announce uses one to identify the call.
		runtime.WithLegacyHeaderMatching(),
		runtime.WithForwardResponseOption(writeManyKeys), runtime.WithForwardResponseRewriter(omitManyKeys),
		runtime.WithErrorHandler(func(ctx context.Context, mux *runtime.ServeMux, m runtime.Marshaler, w http.ResponseWriter, r *http.Request, err error) {
			runtime.DefaultHTTPErrorHandler(ctx, mux, m, w, r, explain(ctx, err))
		}),
		runtime.WithStreamErrorHandler(func(ctx context.Context, err error) *status.Status {
			return status.Convert(explain(ctx, err))
		}))
	for _, register := range []func(context.Context, *runtime.ServeMux, *grpc.ClientConn) error{
		etcdgw.RegisterKVHandler, etcdgw.RegisterWatchHandler, etcdgw.RegisterLeaseHandler, etcdgw.RegisterClusterHandler,
		etcdgw.RegisterMaintenanceHandler, etcdgw.RegisterAuthHandler, lockgw.RegisterLockHandler, electiongw.RegisterElectionHandler,
	} {
		if err := register(ctx, mux, conn); err != nil {
			return nil, err
		}
	}
	post := func(w http.ResponseWriter, r *http.Request) {
		ctx, cancel := context.WithCancelCause(r.Context())
		defer cancel(nil)
		r = r.Clone(ctx)
		body := &jsonBody{request: r, body: r.Body, response: w, intake: in, senders: clients, maxBytes: maxBytes, abort: cancel}
		defer body.end()
		r.Body = body
		w, done := clients.recipients.announce(w, r)
		defer done()
		mux.ServeHTTP(w, r)
	}
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if websocket.IsWebSocketUpgrade(r) {
			serveWebsocket(w, r, post)
		} else {
			post(w, r)
		}
	}), nil
}

// explain returns the error for a request that failed with err.
func explain(ctx context.Context, err error) error {
	cause := context.Cause(ctx)
	if errors.Is(cause, rpctypes.ErrGRPCRequestTooLarge) || errors.Is(cause, rpctypes.ErrGRPCRequestTooManyRequests) {
		return cause
	}
	return err
}

// limitedJSON tells a jsonBody where each value begins and ends.
type limitedJSON struct{ runtime.Marshaler }

// NewDecoder implements runtime.Marshaler.
func (m limitedJSON) NewDecoder(r io.Reader) runtime.Decoder {
	decoder := m.Marshaler.NewDecoder(r)
	body, ok := r.(*jsonBody)
	if !ok {
		return runtime.DecoderFunc(func(any) error { return errors.New("metaetcd: the request has no size limit") })
	}
	return runtime.DecoderFunc(func(v any) error {
		return body.value(func() error { return withoutPassword(v, decoder.Decode(v)) })
	})
}

// withoutPassword replaces an error in decoding a request that has a password.
// The decoder quotes what it rejects, such as a password written as a number.
func withoutPassword(request any, err error) error {
	if _, secret := request.(interface{ GetPassword() string }); secret && err != nil && !errors.Is(err, io.EOF) {
		return errors.New(`metaetcd: the request must be a JSON object with strings for "name" and "password"`)
	}
	return err
}
