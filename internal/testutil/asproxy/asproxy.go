// Package asproxy makes a gRPC client open its TLS connections as a proxy does, so that
// `metaetcd serve` passes its requests through the HTTP server.
package asproxy

import (
	"context"
	"crypto/tls"
	"net"

	"google.golang.org/grpc/credentials"
)

// TLS returns credentials whose connections disable HTTP/2's push.
func TLS(cfg *tls.Config) credentials.TransportCredentials {
	return proxyCredentials{credentials.NewTLS(cfg)}
}

type proxyCredentials struct {
	credentials.TransportCredentials
}

// ClientHandshake implements credentials.TransportCredentials.
func (c proxyCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, err
	}
	return proxyConn{conn}, info, nil
}

const (
	preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	// disablePush is a SETTINGS frame: its header, and ENABLE_PUSH with the value 0.
	disablePush = "\x00\x00\x06\x04\x00\x00\x00\x00\x00" + "\x00\x02\x00\x00\x00\x00"
)

type proxyConn struct{ net.Conn }

// Write implements net.Conn. gRPC writes the preface by itself.
func (c proxyConn) Write(p []byte) (int, error) {
	n, err := c.Conn.Write(p)
	if err == nil && string(p) == preface {
		_, err = c.Conn.Write([]byte(disablePush))
	}
	return n, err
}
