package node

import (
	"crypto/tls"
	"io"
	"log"
	"net"
	"net/http"
	"sync"
	"time"
)

// The headers of a placeholder's response. Nodes of different versions read them.
const (
	stateHeader     = "Metaetcd-State"
	serverHeader    = "Metaetcd-Server"
	endpointsHeader = "Metaetcd-Endpoints"
)

// The headers with which etcd calls its peers.
const (
	clusterIDHeader = "X-Etcd-Cluster-ID"
	peerURLsHeader  = "X-PeerURLs"
)

var placeholderStates = map[string]state{"empty": empty, "founding": founding}

// placeholder listens on the peer port of a server without data, and tells the
// other nodes so.
type placeholder struct {
	http      *http.Server
	self      address
	endpoints string
	founding  bool

	mu         sync.Mutex
	quietSince time.Time
	caller     string
}

func (s *server) newPlaceholder(founding bool) (*placeholder, error) {
	p := &placeholder{self: s.address(), endpoints: s.list(), founding: founding, quietSince: time.Now()}
	listener, err := net.Listen("tcp", s.bindAddress(s.address().peer))
	if err != nil {
		return nil, err
	}
	if s.Secure() {
		config, err := s.tlsInfo().ServerConfig() // requires a client certificate
		if err != nil {
			_ = listener.Close()
			return nil, err
		}
		config.NextProtos = nil
		listener = tls.NewListener(listener, config)
	}
	p.http = serveHTTP(listener, p)
	return p, nil
}

// serveHTTP serves in the background until the result is closed.
func serveHTTP(listener net.Listener, handler http.Handler) *http.Server {
	s := &http.Server{Handler: handler, ReadHeaderTimeout: changeTimeout, IdleTimeout: 2 * time.Minute}
	s.ErrorLog = log.New(io.Discard, "", 0)
	go func() { _ = s.Serve(listener) }()
	return s
}

// ServeHTTP responds with 503, because 403 or 410 would tell a calling etcd that
// it was removed from its cluster.
func (p *placeholder) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get(clusterIDHeader) != "" {
		p.mu.Lock()
		p.quietSince, p.caller = time.Now(), r.Header.Get(peerURLsHeader)
		p.mu.Unlock()
	}
	w.Header().Set(stateHeader, "empty")
	if p.founding {
		w.Header().Set(stateHeader, "founding")
	}
	w.Header().Set(serverHeader, p.self.client)
	w.Header().Set(endpointsHeader, p.endpoints)
	http.Error(w, "this server has no data", http.StatusServiceUnavailable)
}

// quiet returns how long no etcd has called, and which one did last.
func (p *placeholder) quiet() (time.Duration, string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return time.Since(p.quietSince), p.caller
}
