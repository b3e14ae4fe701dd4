package server

import (
	"bytes"
	"context"
	"crypto/tls"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"
)

// port is a listener that attaches its TLS configuration to each connection.
type port struct {
	net.Listener
	tls *tls.Config // nil for plain text
}

// Accept implements net.Listener. splitter recognizes the type that it returns.
func (p port) Accept() (net.Conn, error) {
	conn, err := p.Listener.Accept()
	if err != nil {
		return nil, err
	}
	return incoming{conn, p.tls}, nil
}

type incoming struct {
	net.Conn
	tls *tls.Config
}

// splitter lets gRPC and HTTP share a port. It runs as gRPC's handshake and
// passes HTTP/1 connections to the listener of an http.Server. HTTPS clients
// that offer both versions get HTTP/1, because HTTP/2 is reserved for gRPC.
type splitter struct{ http *handover }

type authInfo struct{ credentials.CommonAuthInfo }

// AuthType implements credentials.AuthInfo.
func (authInfo) AuthType() string { return "tls" }

// ServerHandshake implements credentials.TransportCredentials. gRPC has already
// set a deadline on the connection.
func (s splitter) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	auth := authInfo{credentials.CommonAuthInfo{SecurityLevel: credentials.NoSecurity}}
	conn, protocol := raw, ""
	if in, ok := raw.(incoming); ok && in.tls != nil {
		secure := tls.Server(in.Conn, in.tls)
		if err := secure.Handshake(); err != nil {
			return nil, nil, err
		}
		conn, protocol = secure, secure.ConnectionState().NegotiatedProtocol
		auth.SecurityLevel = credentials.PrivacyAndIntegrity
	}
	if protocol == "" {
		var err error
		if conn, protocol, err = sniff(conn); err != nil {
			return nil, nil, err
		}
	}
	if protocol == http2 {
		return conn, auth, nil
	}
	if err := conn.SetDeadline(time.Time{}); err != nil {
		return nil, nil, err
	}
	s.http.give(conn)
	return nil, nil, credentials.ErrConnDispatched
}

// ClientHandshake implements credentials.TransportCredentials.
func (splitter) ClientHandshake(context.Context, string, net.Conn) (net.Conn, credentials.AuthInfo, error) {
	panic("splitter is for servers")
}

// Info implements credentials.TransportCredentials.
func (splitter) Info() credentials.ProtocolInfo { return credentials.ProtocolInfo{} }

// Clone implements credentials.TransportCredentials.
func (s splitter) Clone() credentials.TransportCredentials { return s }

// OverrideServerName implements credentials.TransportCredentials.
func (splitter) OverrideServerName(string) error { return nil }

const (
	http1 = "http/1.1"
	http2 = "h2"
)

// offer selects the ALPN protocol for a client.
func offer(hello *tls.ClientHelloInfo) []string {
	if slices.Contains(hello.SupportedProtos, http1) {
		return []string{http1}
	}
	return []string{http2}
}

// preface starts every HTTP/2 connection and no HTTP/1 request.
var preface = []byte("PRI * HTTP/2.0")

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
