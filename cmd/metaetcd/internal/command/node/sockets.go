package node

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"os"
	"path/filepath"
	"strconv"
	"strings"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/command/node/datadir"
)

// This file has the Unix sockets on which a node asks its children over HTTP.

// placeSocket chooses the path of a child's socket. If the node's own directory cannot
// hold it, it takes a temporary one.
func (n *node) placeSocket(name string) (path string, cleanUp func(), err error) {
	path = filepath.Join(n.dir, datadir.OwnDir, name)
	_ = os.Remove(path) // the socket of a node that was killed
	if err = trySocket(path); err == nil {
		return path, func() {}, nil
	}
	dir, errTemporary := os.MkdirTemp("", "metaetcd-node-")
	if errTemporary == nil {
		path = filepath.Join(dir, name)
		if errTemporary = trySocket(path); errTemporary == nil {
			return path, func() { _ = os.RemoveAll(dir) }, nil
		}
		_ = os.Remove(dir)
	}
	return "", nil, fmt.Errorf("no place for the socket %s; use a shorter --data-dir, or set TMPDIR: %w",
		name, errors.Join(err, errTemporary))
}

func trySocket(path string) error {
	listener, err := net.Listen("unix", path)
	if err != nil {
		return err
	}
	return listener.Close()
}

// socketURL returns a socket's URL for a flag that takes a list.
func socketURL(scheme, path string) string {
	socket := url.URL{Scheme: scheme, Path: path}
	return strings.ReplaceAll(socket.String(), ",", "%2C")
}

// socketTransport sends each request to a socket, whatever its URL.
func socketTransport(path string) *http.Transport {
	return &http.Transport{
		DisableKeepAlives: true,
		DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
			return new(net.Dialer).DialContext(ctx, "unix", path)
		},
	}
}

// clientListeners returns the flags that say where etcd listens for clients. On a TLS port
// that serves HTTP too, etcd passes gRPC through net/http, which is much slower.
func (s *server) clientListeners() []string {
	port := "--listen-client-urls=" + s.listenURL(s.address().Client)
	switch socket := socketURL("unixs", s.httpSocket); {
	case s.httpSocket == "":
		return []string{port}
	case s.grpcOnly:
		return []string{port, "--listen-client-http-urls=" + socket}
	default:
		return []string{port + "," + socket}
	}
}

// canSeparateHTTP reports whether the server's client port could serve only gRPC. The
// gateway's clients need HTTP there, and not every etcd checks a revocation list on a port
// without it.
func (s *server) canSeparateHTTP() bool {
	gateway, _ := strconv.ParseBool(s.setting("enable-grpc-gateway"))
	return s.Secure() && !gateway && s.setting("client-crl-file") == ""
}

// placeHTTPSocket sets httpSocket if the server should have one. Unlike a port, a
// socket cannot collide with anything that the host already runs.
func (s *server) placeHTTPSocket() (cleanUp func()) {
	if !s.canSeparateHTTP() {
		return func() {}
	}
	path, cleanUp, err := s.placeSocket(s.name + ".http")
	if err != nil {
		s.lg.Warn("etcd serves HTTP only on its client port", zap.Error(err))
		return func() {}
	}
	s.httpSocket = path
	return cleanUp
}

// getMetrics requests the metrics of the server's etcd.
func (s *server) getMetrics(ctx context.Context) (*http.Response, error) {
	client := s.http
	if s.httpSocket != "" {
		config, err := s.tlsInfo().ClientConfig()
		if err != nil {
			return nil, err
		}
		transport := socketTransport(s.httpSocket)
		transport.TLSClientConfig = config
		transport.TLSHandshakeTimeout = changeTimeout
		client = &http.Client{Transport: transport}
	}
	return get(ctx, client, s.address().Client+"/metrics")
}
