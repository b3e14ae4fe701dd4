package wire

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// admission holds back one call until the gate has checked the call's connection. It is passed
// to gRPC as the call's credentials, because gRPC asks for credentials after it has picked a
// connection and before it sends anything. A client that the application has created offers no
// other hook at that point.
type admission struct {
	gate *gate
	// via is the client connection over which the gate sends its checks. If it is nil, the call is
	// admitted unchecked, as a probe is.
	via *grpc.ClientConn
	// only, if set, is the one connection that the call may use. If gRPC picks another connection,
	// the attempt fails without being sent.
	only *link

	// reached is set once any attempt of the call has passed the check against a.only, even if a
	// later attempt gets another connection. readOn uses it to tell a server's rejection from a
	// request that was never sent to that server.
	reached atomic.Bool

	// These fields describe the call's latest attempt: the connection that gRPC picked, the cluster
	// ID that the gate saw on it, and why the attempt was not sent, if it was refused.
	link      atomic.Pointer[link]
	clusterID atomic.Uint64
	refusal   atomic.Pointer[error]
}

// errNotSent is returned to gRPC to end an attempt on a connection that the gate has refused. The
// actual reason is kept in admission.refusal, because gRPC would rewrite most status codes, and
// clientv3 would pause and retry after Unavailable.
var errNotSent = status.Error(codes.Internal,
	"metaetcd: not sent, because the server has not passed the check of its identity")

// errLinkInUse rejects a connection because another attempt of the same hedged request is
// using it.
var errLinkInUse = status.Error(codes.Unavailable, "metaetcd: the server has the request already")

// GetRequestMetadata implements credentials.PerRPCCredentials. It adds no metadata. It waits until
// the gate has checked the connection that gRPC has picked, and returns an error if the call must
// not be sent over that connection.
func (a *admission) GetRequestMetadata(ctx context.Context, uri ...string) (map[string]string, error) {
	g := a.gate
	l, err := g.linkOf(ctx, uri)
	a.link.Store(l)
	a.refusal.Store(nil)
	if err == nil && a.only != nil && l != a.only {
		return nil, errNotSent
	}
	a.reached.Store(true)
	if err != nil || a.via == nil {
		return nil, err
	}
	if c := claimOf(ctx); c != nil {
		// Keep the attempts of a hedged request on different servers. The first attempt records its
		// server even if it uses a direct connection, so that the later attempts avoid that server.
		takesPart := !c.isCopy || a.via == g.cli.ActiveConnection()
		if takesPart && !c.accepts(l, len(g.cli.Endpoints())) {
			a.refusal.Store(&errLinkInUse)
			return nil, errNotSent
		}
	}
	// If the caller has asked which connection the call uses (see route), record it. Ignore a route
	// of another gate, because an Examiner may use the same context to ask another cluster.
	if r, ok := ctx.Value(routeKey{}).(*route); ok && r.gate == g {
		r.admission.Store(a)
	}
	if g.id == nil {
		return nil, nil
	}
	v, err := g.verdictOn(ctx, a.via, l)
	switch {
	case err == nil && v.err == nil:
		a.clusterID.Store(v.clusterID)
		return nil, nil
	case err == nil:
		err = v.err
		g.refuse(l, err)
	case ctx.Err() != nil:
		return nil, status.FromContextError(ctx.Err()).Err()
	case isNoLeader(err) && len(g.cli.Endpoints()) > 1:
		// This server has no leader. Decline only this attempt, because another server may have a leader.
	case IsTransient(err): // Return the check's error, because the call would have failed in the same way.
		return nil, err
	case len(g.cli.Endpoints()) > 1: // The server could not be checked, so use the other servers for a while.
		g.refuse(l, err)
	}
	// Store the address of a copy. Storing &err would move err to the heap on every path, not only
	// on this one.
	refusal := err
	if errors.Is(err, errUnchecked) {
		refusal = status.Error(codes.Unavailable, err.Error())
	}
	a.refusal.Store(&refusal)
	return nil, errNotSent
}

// RequireTransportSecurity implements credentials.PerRPCCredentials.
func (*admission) RequireTransportSecurity() bool { return false }

// route records which connection gRPC has picked for a call through a gate.
type route struct {
	gate      *gate
	admission atomic.Pointer[admission]
}

type routeKey struct{}

// record returns a context that makes the gate store the call's connection in r.
func (r *route) record(ctx context.Context) context.Context {
	return context.WithValue(ctx, routeKey{}, r)
}

// ping sends a linearizable read over the connection that r has recorded. It returns nil if the
// read fails, or if no connection is recorded.
func (r *route) ping(ctx context.Context) *pb.RangeResponse {
	a := r.admission.Load()
	if a == nil {
		return nil
	}
	resp, _, _ := a.gate.readOn(ctx, a.via, a.link.Load(), pingRequest())
	return resp
}

// admit runs call with an additional option that makes it wait for the gate's check of its
// connection. If gRPC picks a connection that the gate refuses, or that another attempt of the same
// request is using, nothing is sent. admit then repeats the call, provided that the client has
// other endpoints to pick from. The returned admission tells which connection was picked last.
func (g *gate) admit(
	via *grpc.ClientConn, opts []grpc.CallOption, call func(opts ...grpc.CallOption) error,
) (*admission, error) {
	a := &admission{gate: g, via: via}
	opts = append(slices.Clip(opts), grpc.PerRPCCredentials(a))
	for try := 1; ; try++ {
		err := call(opts...)
		refusal := a.refusal.Swap(nil)
		switch {
		case err == nil || refusal == nil:
			return a, err
		case try == maxPicks || via != g.cli.ActiveConnection() || len(g.cli.Endpoints()) < 2:
			return a, *refusal
		}
	}
}

// maxPicks limits how often admit lets gRPC pick a connection for one call. A refused pick makes no
// round trip, so the limit can be high. If the gate refuses two of three servers, admit fails to
// reach the third once in 400,000 calls.
const maxPicks = 32

// unary calls a gRPC method over a connection that g has accepted, and checks that the response
// comes from the same cluster.
func unary[Req, Resp any](
	ctx context.Context, g *gate, method func(context.Context, Req, ...grpc.CallOption) (*Resp, error),
	in Req, opts ...grpc.CallOption,
) (resp *Resp, err error) {
	a, err := g.admit(g.cli.ActiveConnection(), opts, func(opts ...grpc.CallOption) (err error) {
		resp, err = method(ctx, in, opts...)
		return err
	})
	if err == nil {
		err = a.confirm(resp)
	}
	if err != nil {
		g.noteDenial(in, err)
		return nil, err
	}
	return resp, nil
}

func (a *admission) confirm(resp any) error {
	return a.gate.confirm(a.link.Load(), a.clusterID.Load(), resp)
}

// wrap returns a wrapper of via that sends calls only to servers that the gate has accepted.
func (g *gate) wrap(via *grpc.ClientConn) grpc.ClientConnInterface {
	return gatedConn{g, via}
}

type gatedConn struct {
	gate *gate
	via  *grpc.ClientConn
}

func (c gatedConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	a, err := c.gate.admit(c.via, opts, func(opts ...grpc.CallOption) error {
		return c.via.Invoke(ctx, method, args, reply, opts...)
	})
	if err != nil {
		c.gate.noteDenial(args, err)
		return err
	}
	return a.confirm(reply)
}

func (c gatedConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	var stream grpc.ClientStream
	a, err := c.gate.admit(c.via, opts, func(opts ...grpc.CallOption) (err error) {
		stream, err = c.via.NewStream(ctx, desc, method, opts...)
		return err
	})
	if err != nil {
		return nil, err
	}
	return gatedStream{stream, a}, nil
}

type gatedStream struct {
	grpc.ClientStream
	admission *admission
}

func (s gatedStream) RecvMsg(m any) error {
	a := s.admission
	err := s.ClientStream.RecvMsg(m)
	if err == nil {
		return a.confirm(m)
	}
	// If gRPC has retried the stream on another connection, and the gate has refused that
	// connection, return the gate's reason instead of errNotSent.
	if refusal := a.refusal.Load(); refusal != nil {
		return *refusal
	}
	if l := a.link.Load(); l != nil && status.Code(err) != codes.Canceled {
		l.forget()
	}
	return err
}

// kv returns a KV service whose calls pass through the gate. It retries reads as clientv3 does.
func (g *gate) kv(cli *clientv3.Client) pb.KVClient {
	return gatedKV{pb.NewKVClient(g.wrap(cli.ActiveConnection())), g, clientv3.RetryKVClient(cli)}
}

type gatedKV struct {
	pb.KVClient
	gate     *gate
	retrying pb.KVClient // The Range method uses this client instead of the embedded KVClient.
}

// Range reads with clientv3's retries, except that a read that requires a leader returns etcd's "no
// leader" error at once. clientv3 would repeat such a read a hundred times, whereas the caller,
// skipRejecting, can drop the requirement and wait for the election.
func (k gatedKV) Range(ctx context.Context, in *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	if SendsRequireLeader(ctx) {
		resp, err := k.KVClient.Range(ctx, in, opts...)
		if isNoLeader(err) || status.Code(err) != codes.Unavailable {
			return resp, err
		}
	}
	return unary(ctx, k.gate, k.retrying.Range, in, opts...)
}
