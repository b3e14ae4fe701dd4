package wire

import (
	"context"
	"errors"
	"net"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// gate prevents calls from reaching a server that does not have the expected Identity. It is
// safe for concurrent use.
//
// A network connection leads to one server for as long as it lasts. So the gate checks each
// connection once, with a read over that connection, and calls wait for the result before they are
// sent (admission.go). Unlike a compare in each transaction, this check also covers compactions,
// leases and streams, and adds nothing to a request.
//
// A gRPC proxy can switch to another server without closing the connection. The gate therefore
// checks a connection again when a stream on it breaks, when a response has another cluster ID, and
// when Servers.Recheck is called.
type gate struct {
	cli       *clientv3.Client
	id        Identity
	onRefused func(*RefusedError) // onRefused is called when an endpoint is found to lead to a wrong server.
	// hangUp closes the direct connections to an endpoint that the gate's Servers holds.
	hangUp  func(endpoint string)
	links   *syncutil.LRU[linkID, *link]
	latency HedgeTimer             // latency tracks how long probes take.
	denied  atomic.Pointer[denial] // denied is the latest rejection of the client's credentials or permissions.

	mu sync.Mutex
	// refused holds, by authority (host and port), why the gate last refused the server there. An
	// entry is removed when a server at that authority passes the check.
	refused map[string]refusal
}

type refusal struct {
	err *RefusedError
	at  time.Time
}

const (
	// maxLinks limits the connections that a gate remembers, because gRPC does not report when a
	// connection closes. If a forgotten connection is used again, the gate checks it again.
	maxLinks = 64
	// refusalTime is how long the gate refuses a connection before it makes the client reconnect.
	refusalTime = time.Second
)

// anyServer returns a gate that checks nothing.
func anyServer(cli *clientv3.Client) *gate { return newGate(cli, nil, nil, nil) }

// newGate returns a gate. If id is nil, the gate admits any server.
func newGate(cli *clientv3.Client, id Identity, onRefused func(*RefusedError), hangUp func(string)) *gate {
	links := syncutil.NewLRU[linkID, *link](maxLinks)
	return &gate{cli: cli, id: id, onRefused: onRefused, hangUp: hangUp, links: links, refused: map[string]refusal{}}
}

// linkID identifies a network connection. Package net's addresses are pointers and are compared as
// such, so a later connection gets another linkID even if it has the same ports.
type linkID struct {
	authority     string // authority is the endpoint's host and port.
	local, remote net.Addr
}

// link is the gate's record of one network connection to a server.
type link struct {
	authority string
	verdict   atomic.Pointer[verdict] // verdict is nil until the connection has been checked.
	checking  chan struct{}           // checking is a semaphore that a caller holds while it checks the connection.
	// rejected is when the server began to reject the identity check's reads, for example because
	// of the client's credentials, or zero. The checking semaphore guards it.
	rejected time.Time
}

// verdict is the result of checking a connection.
type verdict struct {
	err       error // err is nil if the connection leads to the right server.
	clusterID uint64
	at        time.Time
}

// linkOf returns the connection that gRPC has picked for a call. ctx and uri are the arguments that
// gRPC passes to GetRequestMetadata.
func (g *gate) linkOf(ctx context.Context, uri []string) (*link, error) {
	p, ok := peer.FromContext(ctx)
	if !ok || len(uri) == 0 {
		return nil, status.Error(codes.Internal,
			"metaetcd: this version of gRPC does not name the connection of a call")
	}
	authority, _, _ := strings.Cut(strings.TrimPrefix(uri[0], "https://"), "/")
	id := linkID{authority, asKey(p.LocalAddr), asKey(p.Addr)}
	if l, ok := g.links.Get(id); ok {
		return l, nil
	}
	return g.links.GetOrAdd(id, &link{authority: authority, checking: make(chan struct{}, 1)}), nil
}

// asKey returns a in a form that can be part of a map's key. If the application's dialer uses an
// address type that is not comparable, asKey returns the address's text instead.
func asKey(a net.Addr) net.Addr {
	if a == nil || reflect.ValueOf(a).Comparable() {
		return a
	}
	return textAddr(a.String())
}

type textAddr string

func (textAddr) Network() string  { return "" }
func (a textAddr) String() string { return string(a) }

// forget clears a successful verdict, so that the connection is checked again before its next
// call.
func (l *link) forget() {
	if v := l.verdict.Load(); v != nil && v.err == nil {
		l.verdict.CompareAndSwap(v, nil)
	}
}

// verdictOn returns the verdict on l, which is one of via's connections. If there is no
// verdict yet, it checks the connection first. It fails if the server cannot be asked.
func (g *gate) verdictOn(ctx context.Context, via *grpc.ClientConn, l *link) (*verdict, error) {
	if v := l.verdict.Load(); v != nil {
		return v, nil
	}
	select {
	case l.checking <- struct{}{}:
		defer func() { <-l.checking }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	// Hedge the probe, because it may have to log in first, and gRPC may send the login to a hung server.
	v, err := HedgedRequest[*verdict]{
		Timer:       &g.latency,
		IsTransient: IsTransient,
		Send: func(ctx context.Context) (*verdict, error) {
			return g.check(ctx, via, l)
		},
	}.Do(ctx)
	// A server that rejects the client's user cannot be checked, so it gets no verdict. It may
	// be the wrong server, so the connection is replaced once the rejections have lasted for
	// refusalTime.
	switch {
	case err == nil || ctx.Err() != nil || IsTransient(err):
	case l.rejected.IsZero():
		l.rejected = time.Now()
	case time.Since(l.rejected) >= refusalTime:
		l.rejected = time.Time{}
		g.replace(l)
	}
	return v, err
}

// errUnchecked means that no probe has got a response over a connection. It may
// have closed, or its server may not accept the client's token.
var errUnchecked = errors.New("metaetcd: a server could not be identified")

// check probes a connection until the connection has a verdict, and fails with errUnchecked after
// maxServerTries probes. The first probe is serializable, so that the right server passes even
// while it has no leader.
func (g *gate) check(ctx context.Context, via *grpc.ClientConn, l *link) (*verdict, error) {
	for try := range maxServerTries {
		if v := l.verdict.Load(); v != nil {
			return v, nil
		}
		if err := g.probe(ctx, via, l, try == 0); err != nil {
			return nil, err
		}
	}
	return nil, errUnchecked
}

// probe reads a server's identity, and records the verdict on its connection. The parameter only
// names the connection to use. If it is nil, gRPC picks one. A serializable probe can accept a
// server but never refuses one, because the right server may lag and return stale keys.
func (g *gate) probe(ctx context.Context, via *grpc.ClientConn, only *link, serializable bool) error {
	switch {
	case serializable: // A serializable probe needs no leader, even if the call that waits for the probe does.
		ctx = withoutRequireLeader(ctx)
	case len(g.cli.Endpoints()) > 1:
		// Require a leader, because a server that is cut off from its peers would keep the probe waiting.
		ctx = clientv3.WithRequireLeader(ctx)
	}
	var preparing sync.WaitGroup
	defer preparing.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	examiner, examines := g.id.(Examiner)
	if examines {
		preparing.Go(func() { examiner.Prepare(ctx) })
	}
	req := g.id.Probe()
	req.Serializable = serializable
	resp, l, err := g.readOn(ctx, via, only, req)
	if err != nil || l == nil {
		return err
	}
	wrong := g.id.Check(resp)
	if examines && wrong == nil {
		preparing.Wait()
		if wrong, err = examiner.Examine(ctx, g.readerOn(via, l, serializable)); err != nil {
			return err
		}
	}
	switch {
	case wrong == nil:
		g.accept(l, resp.Header.GetClusterId())
	case !serializable:
		wrong.Endpoint = endpointAt(g.cli, l.authority)
		g.refuse(l, wrong)
	}
	return nil
}

// readerOn returns a ReadKey that sends every read over l, so that all reads reach the same
// server. A single read-only transaction would achieve that too, but some old servers panic if
// such a transaction is canceled.
func (g *gate) readerOn(via *grpc.ClientConn, l *link, serializable bool) ReadKey {
	return func(ctx context.Context, key []byte, rev int64) (*pb.RangeResponse, error) {
		resp, _, err := g.readOn(ctx, via, l, &pb.RangeRequest{Key: key, Revision: rev, Serializable: serializable})
		if errors.Is(err, errUnchecked) {
			err = status.Error(codes.Unavailable, err.Error())
		}
		return resp, err
	}
}

// readOn sends a read that bypasses the identity check, and returns the connection that it
// used. If only is not nil, readOn retries until gRPC picks that connection. A wrong pick
// sends nothing, and so costs no round trip.
func (g *gate) readOn(ctx context.Context, via *grpc.ClientConn, only *link, req *pb.RangeRequest) (*pb.RangeResponse, *link, error) {
	rejections := 0
	for range maxPicks * len(g.cli.Endpoints()) {
		a := &admission{gate: g, only: only}
		resp, err := pb.NewKVClient(via).Range(ctx, req, append(callOptions(), grpc.PerRPCCredentials(a))...)
		picked := a.link.Load()
		if picked == nil || picked == only || only == nil {
			return resp, picked, err
		}
		// The call ended on another connection. If an earlier attempt reached the wanted server,
		// that server has rejected the read, and clientv3 has retried it elsewhere, perhaps after a
		// login.
		if a.reached.Load() {
			rejections++
		}
		if rejections == maxServerTries {
			break
		}
	}
	return nil, nil, errUnchecked
}

// readyLinks returns the connections that gRPC picks from. It sends nothing.
func (g *gate) readyLinks(ctx context.Context, via *grpc.ClientConn) map[*link]struct{} {
	ready := map[*link]struct{}{}
	servers := len(g.cli.Endpoints())
	const turns = 4 // Allow several turns of gRPC's round robin, because other calls advance it too.
	for pick := 0; pick < turns*servers && len(ready) < servers; pick++ {
		// Find out which connection gRPC picks, without sending the request. The admission
		// records the picked connection, and then refuses the call, because it allows only a
		// dummy connection.
		a := &admission{gate: g, only: &link{}}
		_, _ = pb.NewKVClient(via).Range(ctx, g.id.Probe(), grpc.PerRPCCredentials(a))
		l := a.link.Load()
		if l == nil {
			break
		}
		ready[l] = struct{}{}
	}
	return ready
}

func (g *gate) accept(l *link, clusterID uint64) {
	l.verdict.Store(&verdict{clusterID: clusterID})
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.refused, l.authority)
}

// refuse records that no call may use a connection. If the connection has been refused for
// refusalTime already, refuse makes the client reconnect, because the address may lead to the right
// server by then, and gRPC would never leave the wrong server by itself.
func (g *gate) refuse(l *link, err error) {
	v := l.verdict.Load()
	switch {
	case v == nil || v.err == nil:
		l.verdict.Store(&verdict{err: err, at: time.Now()})
	case time.Since(v.at) >= refusalTime && l.verdict.CompareAndSwap(v, nil):
		g.replace(l)
	}
	if wrong, ok := errors.AsType[*RefusedError](err); ok {
		g.mu.Lock()
		before := g.refused[l.authority].err
		g.refused[l.authority] = refusal{wrong, time.Now()}
		g.mu.Unlock()
		if before == nil || before.Finding != wrong.Finding {
			g.onRefused(wrong)
		}
	}
}

// replace makes the client reconnect to l's endpoint, and closes the direct connection to it.
func (g *gate) replace(l *link) {
	endpoint := endpointAt(g.cli, l.authority)
	g.hangUp(endpoint)
	redial(g.cli, endpoint)
}

// confirm returns an error if a response's cluster ID differs from the ID that the connection
// had when it was checked. The request has been sent by then, so a write may have been
// applied.
func (g *gate) confirm(l *link, clusterID uint64, resp any) error {
	r, ok := resp.(interface{ GetHeader() *pb.ResponseHeader })
	if !ok || l == nil || g.id == nil {
		return nil
	}
	if got := r.GetHeader().GetClusterId(); got != clusterID && got != 0 {
		l.forget()
		return status.Errorf(codes.Unavailable, "%s has become the etcd cluster %x",
			endpointAt(g.cli, l.authority), got)
	}
	return nil
}
