package server

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"go.uber.org/zap"
	"google.golang.org/grpc/credentials"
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

// dispatch passes a connection to the server for its protocol, as etcd does.
// If TLS has negotiated HTTP/2, any request may follow, so the HTTP server
// takes the connection and routes each request. Without that negotiation,
// HTTP/2 is gRPC.
func (f *frontend) dispatch(raw *clientConn, p port, web *handover) {
	// A silent client must not delay Stop.
	keep := context.AfterFunc(f.running, func() { _ = raw.Close() })
	conn, protocol, err := handshake(raw, p.tls)
	_, negotiated := conn.(*tls.Conn)
	switch {
	case !keep():
	case err != nil:
		if !errors.Is(err, io.EOF) { // a TCP health check sends nothing
			f.logger.Warn("rejected a connection", zap.Stringer("client", raw.RemoteAddr()), zap.Error(err))
		}
		_ = raw.Close()
	case p.role == grpcOnly, p.role == grpcAndHTTP && protocol == http2 && !negotiated:
		f.grpcConns.give(conn)
	default:
		web.give(conn)
	}
}

// The protocols, by their names in ALPN.
const (
	http1 = "http/1.1"
	http2 = "h2"
)

// handshake completes TLS if cfg is set, and finds the client's protocol. The
// result is a *tls.Conn only if TLS has negotiated HTTP/2.
func handshake(conn net.Conn, cfg *tls.Config) (_ net.Conn, protocol string, err error) {
	if err := conn.SetDeadline(time.Now().Add(handshakeTimeout)); err != nil {
		return nil, "", err
	}
	defer func() { _ = conn.SetDeadline(time.Time{}) }()
	if cfg == nil {
		return sniff(conn)
	}
	secure := tls.Server(conn, cfg)
	if err := secure.Handshake(); err != nil {
		return nil, "", err
	}
	if secure.ConnectionState().NegotiatedProtocol == http2 {
		return secure, http2, nil
	}
	replay, protocol, err := sniff(secure)
	return secureConn{replay, secure}, protocol, err
}

// preface starts every HTTP/2 connection and no HTTP/1 request.
var preface = []byte("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")

// sniff detects the protocol from the first bytes, and returns a connection
// that replays them.
func sniff(conn net.Conn) (net.Conn, string, error) {
	read := make([]byte, 0, len(preface))
	for len(read) < len(preface) {
		n, err := conn.Read(read[len(read):cap(read)])
		if err != nil {
			return nil, "", err
		}
		read = read[:len(read)+n]
		if !bytes.HasPrefix(preface, read) {
			return &replayConn{conn, read}, http1, nil
		}
	}
	return &replayConn{conn, read}, http2, nil
}

// replayConn returns bytes that were already read before it reads from Conn.
type replayConn struct {
	net.Conn
	first []byte
}

func (u *replayConn) Read(p []byte) (int, error) {
	if len(u.first) == 0 {
		return u.Conn.Read(p)
	}
	n := copy(p, u.first)
	u.first = u.first[n:]
	return n, nil
}

// tlsStater is how net/http and handshaken recognize a connection with TLS.
type tlsStater interface{ ConnectionState() tls.ConnectionState }

// secureConn is a connection that wraps a *tls.Conn.
type secureConn struct {
	net.Conn
	tlsStater
}

// handshaken is the credentials of a gRPC server whose connections have
// completed TLS already. It makes the client's certificate known to handlers.
type handshaken struct {
	credentials.TransportCredentials // the insecure ones
}

// ServerHandshake implements credentials.TransportCredentials.
func (h handshaken) ServerHandshake(conn net.Conn) (net.Conn, credentials.AuthInfo, error) {
	secure, ok := conn.(tlsStater)
	if !ok {
		return h.TransportCredentials.ServerHandshake(conn)
	}
	return conn, credentials.TLSInfo{State: secure.ConnectionState(), CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity}}, nil
}

// clientConn is an accepted connection.
type clientConn struct {
	net.Conn
	open   context.Context // ends when the connection is closed
	closed context.CancelFunc
}

// newClientConn returns a connection that is closed at the latest when ctx
// ends.
func newClientConn(ctx context.Context, raw net.Conn) *clientConn {
	c := &clientConn{Conn: raw}
	c.open, c.closed = context.WithCancel(ctx)
	context.AfterFunc(c.open, func() { _ = raw.Close() })
	return c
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
