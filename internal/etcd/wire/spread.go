package wire

import (
	"context"
	"slices"
	"sync"
)

// spread keeps the attempts of one hedged request on different servers. The client's round robin
// does not ensure that: other calls advance it too, so it could send every attempt to the server
// that hangs. A spread is safe for concurrent use.
type spread struct {
	mu      sync.Mutex
	inUse   []*link // inUse holds the connection of each attempt that has one.
	servers int     // servers counts the cluster's endpoints. It is 0 until an attempt has passed a gate.
}

// coversAllServers reports whether the request has as many attempts in flight as there are servers.
func (s *spread) coversAllServers() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.servers > 0 && len(s.inUse) >= s.servers
}

// claim records which connection one attempt of a hedged request uses, so that the request's other
// attempts can avoid that server.
type claim struct {
	spread *spread
	isCopy bool // isCopy is set for every attempt but the first.
	// spread.mu guards the fields below.
	link     *link // link is nil until gRPC has picked a connection.
	declined int
}

type claimKey struct{}

// claimOf returns the claim of the attempt that ctx belongs to, or nil.
func claimOf(ctx context.Context) *claim {
	c, _ := ctx.Value(claimKey{}).(*claim)
	return c
}

// accepts reports whether the attempt may use l, the connection that gRPC has picked, and records l
// if so. servers is the number of endpoints. accepts declines a server that another attempt is
// using, unless all servers are in use, or two turns of the round robin have offered no other.
func (c *claim) accepts(l *link, servers int) bool {
	s := c.spread
	s.mu.Lock()
	defer s.mu.Unlock()
	s.servers = servers
	c.releaseLocked()
	serverInUse := slices.ContainsFunc(s.inUse, func(other *link) bool { return other.authority == l.authority })
	if serverInUse && len(s.inUse) < servers && c.declined < 2*servers {
		c.declined++
		return false
	}
	c.link = l
	s.inUse = append(s.inUse, l)
	return true
}

func (c *claim) release() {
	c.spread.mu.Lock()
	defer c.spread.mu.Unlock()
	c.releaseLocked()
}

func (c *claim) releaseLocked() {
	if i := slices.Index(c.spread.inUse, c.link); i >= 0 {
		c.spread.inUse = slices.Delete(c.spread.inUse, i, i+1)
	}
	c.link = nil
}
