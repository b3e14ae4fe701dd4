// Package tcpproxy forwards TCP connections to one target and injects faults on
// demand. It can delay traffic, hold it back, or reset connections.
package tcpproxy

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"
)

// Proxy listens on a loopback port and forwards each connection to its current
// target. Its own address never changes, so the target can restart elsewhere.
//
// All methods are safe for concurrent use.
type Proxy struct {
	ln    net.Listener
	delay atomic.Int64 // nanoseconds, each way

	wg sync.WaitGroup // the acceptor and every connection

	mu      sync.Mutex
	target  string // if empty, connections are refused
	refuse  bool
	flowing chan struct{} // closed unless the proxy is cut
	links   map[*link]struct{}
}

// Listen returns a proxy on a free loopback port. Until SetTarget is called it
// refuses all connections.
func Listen() (*Proxy, error) {
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, err
	}
	p := &Proxy{ln: ln, flowing: make(chan struct{}), links: map[*link]struct{}{}}
	close(p.flowing)
	p.wg.Go(p.accept)
	return p, nil
}

// Addr returns the proxy's address as host:port.
func (p *Proxy) Addr() string { return p.ln.Addr().String() }

// Target returns the address that new connections are forwarded to, or "".
func (p *Proxy) Target() string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.target
}

// SetTarget sets the address to forward to, and resets existing connections. If
// addr is empty, new connections are reset too.
func (p *Proxy) SetTarget(addr string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.target = addr
	p.resetLocked()
}

// SetDelay delays all further traffic by d in each direction.
func (p *Proxy) SetDelay(d time.Duration) { p.delay.Store(int64(d)) }

// Cut silently holds back all traffic. Connections stay open, and new ones are
// accepted and hang.
func (p *Proxy) Cut() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.refuse = false
	if p.flowsLocked() {
		p.flowing = make(chan struct{})
	}
}

// Refuse resets all connections and drops their data in flight. It resets new
// connections until Heal.
func (p *Proxy) Refuse() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.refuse = true
	p.resetLocked()
}

// Heal ends Cut and Refuse, and delivers the data that Cut held back.
func (p *Proxy) Heal() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.refuse = false
	if !p.flowsLocked() {
		close(p.flowing)
	}
}

// Close resets every connection, stops listening and waits for all goroutines
// of the proxy.
func (p *Proxy) Close() error {
	err := p.ln.Close()
	p.mu.Lock()
	p.refuse = true
	p.resetLocked()
	p.mu.Unlock()
	p.wg.Wait()
	return err
}

func (p *Proxy) flowsLocked() bool {
	select {
	case <-p.flowing:
		return true
	default:
		return false
	}
}

func (p *Proxy) resetLocked() {
	for l := range p.links {
		l.cancel()
	}
}

// gate returns a channel that is closed once the proxy is not cut.
func (p *Proxy) gate() <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.flowing
}

func (p *Proxy) accept() {
	for {
		conn, err := p.ln.Accept()
		if err != nil {
			return
		}
		client := conn.(*net.TCPConn)
		l := p.admit(client)
		if l == nil {
			reset(client)
			continue
		}
		p.wg.Go(func() {
			l.run()
			p.mu.Lock()
			delete(p.links, l)
			p.mu.Unlock()
		})
	}
}

// admit registers a new connection, or returns nil if it must be refused.
func (p *Proxy) admit(client *net.TCPConn) *link {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.refuse || p.target == "" {
		return nil
	}
	l := &link{proxy: p, client: client, target: p.target}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	p.links[l] = struct{}{}
	return l
}

// reset closes c so that the peer sees a reset instead of EOF.
func reset(c *net.TCPConn) {
	_ = c.SetLinger(0)
	_ = c.Close()
}
