package roundtrips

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

// link connects a server or a process to the network. The zero value works.
type link struct {
	// carried counts the bytes that a process has sent and received.
	carried atomic.Int64

	mu       sync.Mutex
	repaired chan struct{} // nil unless the link hangs
	refusing bool
	conns    []net.Conn
}

// hang delays all packets until repair.
func (l *link) hang() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.repaired == nil {
		l.repaired = make(chan struct{})
	}
}

// refuse closes the connections, and refuses new ones until repair.
func (l *link) refuse() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refusing = true
	for _, c := range l.conns {
		_ = c.Close()
	}
	l.conns = nil
}

func (l *link) repair() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refusing = false
	if l.repaired != nil {
		close(l.repaired)
		l.repaired = nil
	}
}

// accept reports whether the link takes a new connection.
func (l *link) accept(c net.Conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.refusing {
		l.conns = append(l.conns, c)
	}
	return !l.refusing
}

// pass waits while the link hangs.
func (l *link) pass() {
	l.mu.Lock()
	repaired := l.repaired
	l.mu.Unlock()
	if repaired != nil {
		<-repaired
	}
}

// route is the way from a process to an etcd.
type route struct {
	roundTrip time.Duration
	endpoints int
	process   *link
	random    *rand.Rand
	password  passwordUse
}

// carry copies bytes in order, each after half a round trip, give or take 2 %.
func (r route) carry(to, from net.Conn, server *link) {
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
			r.process.pass()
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
			sent, due = now, now.Add(r.roundTrip*49/100+time.Duration(r.random.Int64N(int64(r.roundTrip/50))))
		}
		r.process.carried.Add(int64(n))
		wire <- packet{due, slices.Clone(buf[:n])}
	}
}

// addressedConn gives each pipe a local address of its own, as a socket has.
type addressedConn struct {
	net.Conn
	local net.Addr
}

func (c addressedConn) LocalAddr() net.Addr { return c.local }

// dial returns a client with one endpoint.
func (e *etcd) dial(t *testing.T, roundTrip time.Duration, random *rand.Rand) *clientv3.Client {
	return e.dialOver(t, route{roundTrip: roundTrip, endpoints: 1, process: new(link), random: random})
}

func (e *etcd) dialOver(t *testing.T, r route, options ...grpc.DialOption) *clientv3.Client {
	var endpoints []string
	byHost := map[string]*endpoint{}
	for i := range r.endpoints {
		host := fmt.Sprintf("%s-%d.invalid", e.Config().Name, i)
		endpoints = append(endpoints, "http://"+host)
		byHost[host] = &e.endpoints[i]
	}
	dial := func(ctx context.Context, host string) (net.Conn, error) {
		at := byHost[host]
		near, far := net.Pipe()
		if !at.accept(far) || !r.process.accept(far) {
			return nil, errors.New("connection refused")
		}
		server, err := at.pipe.DialContext(ctx)
		if err != nil {
			return nil, err
		}
		go r.carry(server, far, &at.link)
		go r.carry(far, server, &at.link)
		return addressedConn{near, &net.TCPAddr{}}, nil
	}
	cli := newClient(t, endpoints, r.password, append([]grpc.DialOption{
		grpc.WithContextDialer(dial), grpc.WithInitialWindowSize(window), grpc.WithInitialConnWindowSize(window),
		grpc.WithChainUnaryInterceptor(e.countRequest, e.newRestraint(t).observe),
	}, options...))
	t.Cleanup(func() { cli.Close() })
	return cli
}

func (e *etcd) countRequest(
	ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	e.requests.Add(1)
	return invoke(ctx, method, req, reply, conn, opts...)
}
