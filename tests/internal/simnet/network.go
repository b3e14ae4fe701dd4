package simnet

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// Link connects a server or a process to the network. The zero value works.
type Link struct {
	// Carried counts the bytes that a process has sent and received.
	Carried atomic.Int64
	// Dialed counts the attempts to connect.
	Dialed atomic.Int64

	mu       sync.Mutex
	repaired chan struct{} // nil unless the link hangs
	refusing bool
	conns    []net.Conn
}

// Hang delays all packets until repair.
func (l *Link) Hang() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.repaired == nil {
		l.repaired = make(chan struct{})
	}
}

// Refuse closes the connections, and refuses new ones until repair.
func (l *Link) Refuse() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refusing = true
	l.closeLocked()
}

// Repair ends the effects of Hang and Refuse.
func (l *Link) Repair() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refusing = false
	if l.repaired != nil {
		close(l.repaired)
		l.repaired = nil
	}
}

// DropIfHung closes the connections if the link hangs.
func (l *Link) DropIfHung() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.repaired != nil {
		l.closeLocked()
	}
}

func (l *Link) closeLocked() {
	for _, c := range l.conns {
		_ = c.Close()
	}
	l.conns = nil
}

// accept reports whether the link takes a new connection.
func (l *Link) accept(c net.Conn) bool {
	l.Dialed.Add(1)
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.refusing {
		l.conns = append(l.conns, c)
	}
	return !l.refusing
}

// pass waits while the link hangs.
func (l *Link) pass() {
	l.mu.Lock()
	repaired := l.repaired
	l.mu.Unlock()
	if repaired != nil {
		<-repaired
	}
}

// Route is the way from a process to an etcd.
type Route struct {
	RoundTrip time.Duration
	Endpoints int
	Process   *Link
	Random    *rand.Rand
	Password  PasswordUse
	// Except replaces RoundTrip and Process for some of the endpoints, by index.
	Except map[int]Path
}

// Path is the way from a process to one endpoint.
type Path struct {
	RoundTrip time.Duration
	Link      *Link
}

// to returns the route as it applies to one endpoint.
func (r Route) to(endpoint int) Route {
	if p, differs := r.Except[endpoint]; differs {
		r.RoundTrip = p.RoundTrip
		r.Process = p.Link
	}
	return r
}

// carry copies bytes in order, each after half a round trip, give or take 2 %.
func (r Route) carry(to, from net.Conn, server *Link) {
	type packet struct {
		due  time.Time
		data []byte
	}
	wire := make(chan packet, 1024)
	go func() {
		defer func() { _ = to.Close() }()
		for p := range wire {
			time.Sleep(time.Until(p.due))
			server.pass()
			r.Process.pass()
			_, _ = to.Write(p.data)
		}
	}()
	defer close(wire)
	var sent, due time.Time
	for buf := make([]byte, 1<<16); ; {
		n, err := from.Read(buf)
		if err != nil {
			return
		}
		if now := time.Now(); now.After(sent) {
			sent, due = now, now.Add(r.RoundTrip*49/100+time.Duration(r.Random.Int64N(int64(r.RoundTrip/50))))
		}
		r.Process.Carried.Add(int64(n))
		wire <- packet{due, slices.Clone(buf[:n])}
	}
}

// addressedConn gives each pipe a local address of its own, as a socket has.
type addressedConn struct {
	net.Conn
	local net.Addr
}

func (c addressedConn) LocalAddr() net.Addr { return c.local }

// Dial returns a client with one endpoint.
func (e *Etcd) Dial(t *testing.T, roundTrip time.Duration, random *rand.Rand) *clientv3.Client {
	return e.DialOver(t, Route{RoundTrip: roundTrip, Endpoints: 1, Process: new(Link), Random: random})
}

// DialOver returns a client, which is closed when the test ends.
func (e *Etcd) DialOver(t *testing.T, r Route, options ...grpc.DialOption) *clientv3.Client {
	var endpoints []string
	byHost := map[string]int{}
	for i := range r.Endpoints {
		host := fmt.Sprintf("%s-%d.invalid", e.Config().Name, i)
		// Without a port, the last release would never reconnect, and TestComparison would favor it.
		endpoints = append(endpoints, "http://"+host+":2379")
		byHost[host] = i
	}
	dial := func(ctx context.Context, address string) (net.Conn, error) {
		host, _, err := net.SplitHostPort(address)
		if err != nil {
			return nil, err
		}
		at := &e.Endpoints[byHost[host]]
		r := r.to(byHost[host])
		near, far := net.Pipe()
		if !at.accept(far) || !r.Process.accept(far) {
			return nil, errors.New("connection refused")
		}
		server, err := at.Pipe.DialContext(ctx)
		if err != nil {
			return nil, err
		}
		go r.carry(server, far, &at.Link)
		go r.carry(far, server, &at.Link)
		return addressedConn{near, &net.TCPAddr{}}, nil
	}
	cli := e.newClient(t, endpoints, r.Password, append([]grpc.DialOption{
		grpc.WithContextDialer(dial), grpc.WithInitialWindowSize(window), grpc.WithInitialConnWindowSize(window),
		grpc.WithChainUnaryInterceptor(e.countRequest, e.newRestraint(t).observe),
	}, options...))
	t.Cleanup(func() { cli.Close() })
	return cli
}

func (e *Etcd) countRequest(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	e.Requests.Add(1)
	return invoke(ctx, method, req, reply, conn, opts...)
}
