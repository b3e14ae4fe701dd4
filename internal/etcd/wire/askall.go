package wire

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file sends a request to each server of a cluster separately. That reveals a single
// failed or misconfigured server, which the client's round robin would hide.

// These are values for AskAll's patience: how long it waits for the other servers once one has
// responded.
const (
	// ShortWait is for a caller that asks again soon, and so can afford to miss a slow server.
	ShortWait = minSuspectDelay
	// LongWait is for a caller that acts on the result.
	LongWait = time.Second
)

// Reply is the response of one server, or the reason why there is none.
type Reply[T any] struct {
	Endpoint string // Endpoint is the server's address, without any user and password.
	Value    T
	Err      error
	// Conn is a connection to this server only. It stays open until the Servers that was
	// passed to AskAll is closed. It is nil if the endpoint could not be dialed.
	Conn *grpc.ClientConn
}

// errNoReply is the reply of a server that AskAll has stopped waiting for.
var errNoReply = status.Error(codes.DeadlineExceeded, "the server does not respond")

var errClosed = status.Error(codes.Canceled, "the connections are closed")

// AskAll calls ask for all endpoints concurrently, each over a direct connection that s keeps open,
// and returns the replies in the order of the endpoints. It does not check the servers' Identity.
//
// A single server cannot block the call. The request to a server that is down fails
// at once. If a server hangs, AskAll stops waiting for it once patience has passed
// since the first successful reply. If the cluster is slow, AskAll waits a multiple
// of the time that the first successful reply took instead.
func AskAll[T any](
	ctx context.Context, s *Servers, patience time.Duration, ask func(context.Context, *grpc.ClientConn) (T, error),
) []Reply[T] {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	conns := s.dial()
	began := time.Now()
	replies := make([]Reply[T], len(conns))
	var late *syncutil.AwakeTimer
	var first sync.Once
	var asking sync.WaitGroup
	for i, c := range conns {
		r := &replies[i]
		r.Endpoint = c.endpoint
		r.Err = c.err
		if c.err != nil {
			continue
		}
		r.Conn = c.conn
		asking.Go(func() {
			r.Value, r.Err = ask(ctx, c.conn)
			switch {
			case r.Err == nil:
				first.Do(func() { late = syncutil.AfterAwake(max(patience, suspectFactor*time.Since(began)), cancel) })
			case ctx.Err() != nil || status.Code(r.Err) == codes.DeadlineExceeded:
				r.Err = errNoReply
			}
		})
	}
	asking.Wait()
	if late != nil {
		late.Stop()
	}
	return replies
}

// Failures returns the errors among replies, each with its endpoint, or nil.
func Failures[T any](replies []Reply[T]) error {
	var errs []error
	for _, r := range replies {
		if r.Err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", r.Endpoint, r.Err))
		}
	}
	return errors.Join(errs...)
}

// ServersOf returns a Servers that starts no background work. It suits a caller that only
// reads and calls AskAll. Close releases its connections.
func ServersOf(cli *clientv3.Client) *Servers { return NewServers(nil, cli, func(*RefusedError) {}) }

// direct is a connection to one server.
type direct struct {
	endpoint string // endpoint is the server's address, without any user and password.
	conn     *grpc.ClientConn
	err      error // err is the error from dialing the endpoint, if any.
	dialed   time.Time
}

// stale reports whether the connection has failed and should be replaced. A failed connection
// repeats its error until gRPC's backoff ends, up to two minutes after the server has come back,
// whereas a new connection would reach the server at once.
func (d direct) stale() bool {
	return d.conn.GetState() == connectivity.TransientFailure && time.Since(d.dialed) >= reconnectInterval
}

// dial returns a direct connection to each endpoint, dialed with the client's settings. It
// caches the connections for later calls, and replaces any that are stale.
func (c *cluster) dial() []direct {
	if c.cli.ActiveConnection() == nil {
		return nil
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	endpointsMu.Lock()
	defer endpointsMu.Unlock()
	names := Endpoints(c.cli)
	for name, d := range c.conns {
		if d.stale() || !slices.Contains(names, name) {
			c.hangUpLocked(name)
		}
	}
	var all []direct
	for _, endpoint := range c.cli.Endpoints() {
		name := withoutUser(endpoint)
		if slices.ContainsFunc(all, func(d direct) bool { return d.endpoint == name }) {
			continue
		}
		d, kept := c.conns[name]
		if !kept {
			d = direct{endpoint: name, err: errClosed, dialed: time.Now()}
			if !c.closed {
				d.conn, d.err = c.cli.Dial(endpoint)
			}
			if d.err == nil {
				c.conns[name] = d
			}
		}
		all = append(all, d)
	}
	return all
}

// hangUp closes the direct connection to an endpoint, if there is one.
func (c *cluster) hangUp(endpoint string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.hangUpLocked(endpoint)
}

func (c *cluster) hangUpLocked(endpoint string) {
	d, ok := c.conns[endpoint]
	if !ok {
		return
	}
	if d.conn == c.detourConn {
		c.detourConn = nil
	}
	delete(c.conns, endpoint)
	_ = d.conn.Close()
}

// Close closes the connections that s has dialed. The caller must send no request through s
// afterwards.
func (s *Servers) Close() {
	if s.release != nil {
		defer s.release()
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.closed = true
	for endpoint := range s.conns {
		s.hangUpLocked(endpoint)
	}
}
