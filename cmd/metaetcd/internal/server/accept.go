package server

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/metaetcd/metaetcd/internal/fair"
)

const (
	// handshakeTimeout limits the wait for a new connection's first bytes.
	handshakeTimeout = 2 * time.Minute
	// acceptRetry is the pause after a failed Accept, which usually means that
	// the process is out of file descriptors.
	acceptRetry = 100 * time.Millisecond
)

// accept serves a port until it is closed. web takes its HTTP connections.
func (f *frontend) accept(p port, web *handover) {
	for {
		raw, err := p.Accept()
		if err == nil {
			conn := newClientConn(f.open, raw)
			f.serving.Go(func() { f.dispatch(conn, p, web) })
			continue
		}
		if errors.Is(err, net.ErrClosed) {
			return
		}
		f.logger.Warn("failed to accept a connection", zap.String("url", p.url), zap.Error(err))
		select {
		case <-time.After(acceptRetry):
		case <-f.running.Done():
			return
		}
	}
}

// dispatch passes a connection to the server that should take it.
func (f *frontend) dispatch(raw *clientConn, p port, web *handover) {
	// A silent client must not delay Stop.
	keep := context.AfterFunc(f.running, func() { _ = raw.Close() })
	conn, onlyGRPC, err := f.handshake(raw, p)
	if err == nil && onlyGRPC {
		err = f.awaitStart()
	}
	switch {
	case !keep():
	case err != nil:
		if !errors.Is(err, io.EOF) && !errors.Is(err, errStarting) { // a TCP health check sends nothing
			f.logger.Warn("rejected a connection", zap.Stringer("client", raw.RemoteAddr()), zap.Error(err))
		}
		_ = raw.Close()
	case onlyGRPC && p.role == grpcAndHTTP && p.tls != nil:
		f.sniffedConns.give(conn)
	case onlyGRPC:
		f.grpcConns.give(conn)
	default:
		web.give(conn)
	}
}

// handshake completes TLS, and reports whether the connection carries only
// gRPC. As in etcd, that holds for HTTP/2 in plain text. With TLS, any request
// may follow any other, so the HTTP server routes each one.
func (f *frontend) handshake(raw *clientConn, p port) (_ net.Conn, onlyGRPC bool, err error) {
	if err := raw.SetDeadline(time.Now().Add(handshakeTimeout)); err != nil {
		return nil, false, err
	}
	defer func() { _ = raw.SetDeadline(time.Time{}) }()
	conn := &sniffer{Conn: raw}
	if p.tls != nil {
		secure := tls.Server(raw, p.tls)
		if err := secure.Handshake(); err != nil {
			return nil, false, err
		}
		conn.Conn, raw.tls = secure, new(secure.ConnectionState())
	}
	isHTTP2, err := conn.isHTTP2()
	switch {
	case err != nil || p.role != grpcAndHTTP:
		return conn, p.role == grpcOnly, err
	case !isHTTP2 || p.tls == nil:
		return conn, isHTTP2, nil
	}
	onlyGRPC, err = conn.isGRPCLibrary(f.maxStreams, f.awaitStart)
	return conn, onlyGRPC, err
}

// handshaken is the credentials of a gRPC server whose connections have
// completed TLS already. It makes the client's certificate known to handlers.
type handshaken struct {
	credentials.TransportCredentials // the insecure ones
}

// ServerHandshake implements credentials.TransportCredentials.
func (h handshaken) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	addr, ok := conn.LocalAddr().(localAddr)
	if !ok || addr.conn.tls == nil {
		return h.TransportCredentials.ServerHandshake(conn)
	}
	return conn, credentials.TLSInfo{
		State:         *addr.conn.tls,
		SecurityLevel: credentials.PrivacyAndIntegrity,
	}, nil
}

// withTLSState does the same for an HTTP handler.
func withTLSState(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if addr, ok := r.Context().Value(http.LocalAddrContextKey).(localAddr); ok {
			r = r.WithContext(r.Context())
			r.TLS = addr.conn.tls
		}
		next.ServeHTTP(w, r)
	})
}

// clientConn is an accepted connection.
type clientConn struct {
	net.Conn
	tls    *tls.ConnectionState // nil for plain text
	open   context.Context      // ends when the connection is closed
	closed context.CancelFunc

	client         fair.Client // for its calls without a login
	login          atomic.Pointer[knownLogin]
	received, sent atomic.Int64 // bytes
}

// newClientConn returns a connection that is closed at the latest when ctx
// ends.
func newClientConn(ctx context.Context, raw net.Conn) *clientConn {
	c := &clientConn{Conn: raw, client: fair.Connection(addressOf(raw))}
	c.open, c.closed = context.WithCancel(ctx)
	context.AfterFunc(c.open, func() { _ = raw.Close() }) //nolint:contextcheck // it derives from ctx
	return c
}

// unnamedConns counts the connections that have no address of their own.
var unnamedConns atomic.Int64

// addressOf returns an address that no other open connection has.
func addressOf(conn net.Conn) string {
	if addr, ok := conn.RemoteAddr().(*net.TCPAddr); ok {
		return addr.String()
	}
	return fmt.Sprint("unix:", unnamedConns.Add(1))
}

// connOf returns the connection of a gRPC call, or nil for one of the gateway.
func connOf(ctx context.Context) *clientConn {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return nil
	}
	addr, _ := p.LocalAddr.(localAddr)
	return addr.conn
}

// connOfRequest returns the connection of an HTTP request.
func connOfRequest(r *http.Request) *clientConn {
	addr, _ := r.Context().Value(http.LocalAddrContextKey).(localAddr)
	return addr.conn
}

// Read implements net.Conn.
func (c *clientConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	c.received.Add(int64(n))
	return n, err
}

// Write implements net.Conn. It writes in pieces, so that sent shows the progress
// of a slow client.
func (c *clientConn) Write(p []byte) (written int, err error) {
	for piece := range slices.Chunk(p, window) {
		n, err := c.Conn.Write(piece)
		c.sent.Add(int64(n))
		written += n
		if err != nil {
			return written, err
		}
	}
	return written, nil
}

// Close implements net.Conn.
func (c *clientConn) Close() error {
	defer c.closed()
	return c.Conn.Close()
}

// LocalAddr implements net.Conn. gRPC and net/http both pass the address to
// their handlers, which find the connection in it.
func (c *clientConn) LocalAddr() net.Addr { return localAddr{c.Conn.LocalAddr(), c} }

type localAddr struct {
	net.Addr
	conn *clientConn
}

// handover is a listener for connections that another listener accepted.
type handover struct {
	conns  chan net.Conn
	closed chan struct{}
	once   sync.Once
}

func newHandover() *handover {
	return &handover{conns: make(chan net.Conn), closed: make(chan struct{})}
}

func (h *handover) give(conn net.Conn) {
	select {
	case h.conns <- conn:
	case <-h.closed:
		_ = conn.Close()
	}
}

// Accept implements net.Listener.
func (h *handover) Accept() (net.Conn, error) {
	select {
	case conn := <-h.conns:
		return conn, nil
	case <-h.closed:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (h *handover) Close() error {
	h.once.Do(func() { close(h.closed) })
	return nil
}

// Addr implements net.Listener.
func (h *handover) Addr() net.Addr { return &net.TCPAddr{} }
