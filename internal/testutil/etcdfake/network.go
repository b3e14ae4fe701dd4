package etcdfake

import (
	"context"
	"fmt"
	"net"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
)

// Network maps addresses to servers, like a name service whose entries a test
// can change. The zero value is ready to use. It is safe for concurrent use.
type Network struct {
	mu      sync.Mutex
	servers map[string]*Server  // by address
	hangUps map[string][]func() // one for each connection
	leases  map[*Server]*leaseServer
	via     map[*Server]Interceptor
}

// Intercept passes the KV requests of new connections to s through via.
func (n *Network) Intercept(s *Server, via Interceptor) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.via == nil {
		n.via = map[*Server]Interceptor{}
	}
	n.via[s] = via
}

// Point makes new connections to an address, such as "ash:2379", reach s. With
// nil, they fail. Existing connections stay.
func (n *Network) Point(address string, s *Server) {
	n.mu.Lock()
	defer n.mu.Unlock()
	if n.servers == nil {
		n.servers, n.hangUps = map[string]*Server{}, map[string][]func(){}
		n.leases = map[*Server]*leaseServer{}
	}
	n.servers[address] = s
	if n.leases[s] == nil {
		n.leases[s] = &leaseServer{s: s}
	}
}

// Replace is Point, and also closes the connections to the address.
func (n *Network) Replace(address string, s *Server) {
	n.Point(address, s)
	n.mu.Lock()
	hangUps := n.hangUps[address]
	delete(n.hangUps, address)
	n.mu.Unlock()
	for _, hangUp := range hangUps {
		hangUp()
	}
}

// Close closes all connections. Close the clients first.
func (n *Network) Close() {
	n.mu.Lock()
	defer n.mu.Unlock()
	for _, hangUps := range n.hangUps {
		for _, hangUp := range hangUps {
			hangUp()
		}
	}
	clear(n.servers)
}

// Client returns a real client for endpoints such as "http://ash:2379"; see
// Server.Dial.
func (n *Network) Client(endpoints ...string) (*clientv3.Client, error) {
	return n.ClientWith(nil, endpoints...)
}

// ClientWith is Client with further dial options.
func (n *Network) ClientWith(opts []grpc.DialOption, endpoints ...string) (*clientv3.Client, error) {
	return clientv3.New(clientv3.Config{
		Endpoints:   endpoints,
		Logger:      zap.NewNop(),
		DialOptions: append([]grpc.DialOption{grpc.WithContextDialer(n.dial)}, opts...),
	})
}

func (n *Network) dial(ctx context.Context, address string) (net.Conn, error) {
	n.mu.Lock()
	s := n.servers[address]
	if s == nil {
		n.mu.Unlock()
		return nil, fmt.Errorf("etcdfake: nothing listens at %s", address)
	}
	dial, stop := s.listen(n.via[s], n.leases[s])
	n.hangUps[address] = append(n.hangUps[address], stop)
	n.mu.Unlock()
	return dial(ctx, address)
}
