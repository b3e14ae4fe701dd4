package metaetcd

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// firstKeepAliveTimeout limits the wait for the first keep-alive response of a
// lease. clientv3 replaces this value with its default of 5 seconds.
const firstKeepAliveTimeout = time.Second

// Grant creates a lease that expires unless it is renewed within ttl seconds.
// The response has the granted TTL, which is longer than ttl if ttl is below
// etcd's minimum.
//
// Grant needs the coordinator and one member. Errors are as in etcd, including
// rpctypes.ErrLeaseTTLTooLarge.
func (c *Client) Grant(ctx context.Context, ttl int64) (*clientv3.LeaseGrantResponse, error) {
	return c.lessor.Grant(ctx, ttl)
}

// Revoke revokes a lease, and returns once its keys are deleted on all members.
// The keys are deleted at one revision, which the response carries. If the
// lease has more than 4,096 keys (fewer with a low Config.MemberTxnOps), they
// are deleted at several revisions, and the response carries the last.
//
// Revoke needs the coordinator and every member. It fails with
// rpctypes.ErrLeaseNotFound if the lease does not exist.
func (c *Client) Revoke(ctx context.Context, id clientv3.LeaseID) (*clientv3.LeaseRevokeResponse, error) {
	return c.lessor.Revoke(ctx, id)
}

// TimeToLive returns the remaining and the granted TTL of a lease, in seconds.
// The remaining TTL is -1 if the lease does not exist. This needs only the
// coordinator.
//
// With [clientv3.WithAttachedKeys], the response also lists the lease's keys in
// sorted order. That needs every member.
func (c *Client) TimeToLive(ctx context.Context, id clientv3.LeaseID, opts ...clientv3.LeaseOption) (*clientv3.LeaseTimeToLiveResponse, error) {
	return c.lessor.TimeToLive(ctx, id, opts...)
}

// Leases returns all leases, ordered by expiry. It needs only the coordinator.
func (c *Client) Leases(ctx context.Context) (*clientv3.LeaseLeasesResponse, error) {
	return c.lessor.Leases(ctx)
}

// KeepAlive renews a lease until ctx ends or the client is closed. The caller
// must drain the channel; responses are dropped while it is full.
//
// The channel is closed when ctx ends, the client is closed or the lease ends.
// It is also closed if no response arrives within the TTL, or within 5 seconds
// for the first one. The lease may then have expired.
//
// Renewals need only the coordinator, and are retried while it is unavailable.
// If the coordinator loses its data, the lease continues with its full TTL.
func (c *Client) KeepAlive(ctx context.Context, id clientv3.LeaseID) (<-chan *clientv3.LeaseKeepAliveResponse, error) {
	return c.lessor.KeepAlive(ctx, id)
}

// KeepAliveOnce renews a lease once. It fails with rpctypes.ErrLeaseNotFound if
// the lease has ended, and with a cluster's error if that cluster rejects the
// renewal. It waits while a cluster that it needs is unavailable.
func (c *Client) KeepAliveOnce(ctx context.Context, id clientv3.LeaseID) (*clientv3.LeaseKeepAliveResponse, error) {
	resp, err := c.lessor.KeepAliveOnce(ctx, id)
	// If the client stops before clientv3 has sent the request, clientv3 returns
	// the bare end of the stream and never reads the reason.
	if errors.Is(err, io.EOF) && c.engine.Stopper.Stopped() {
		err = grpcError(c.engine.Stopper.Cause())
	}
	return resp, err
}

// leaseServer implements etcd's Lease service on the meta cluster.
type leaseServer struct {
	pb.UnsafeLeaseServer
	e            *engine.Engine
	nameClusters bool // see kvServer
}

func (s *leaseServer) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest) (resp *pb.LeaseGrantResponse, err error) {
	ctx, request := s.e.Begin(ctx, "LeaseGrant")
	defer func() { request.End(err) }()
	err = s.e.WithLeader(ctx, r, func(ctx context.Context) error {
		header := s.e.Reads.StartHeader(ctx)
		id, ttl, err := s.e.Leases.Grant(ctx, r.ID, r.TTL)
		if err == nil {
			resp = &pb.LeaseGrantResponse{Header: header(ctx), ID: id, TTL: ttl}
		}
		return err
	})
	return resp, s.serviceError(ctx, err)
}

func (s *leaseServer) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest) (resp *pb.LeaseRevokeResponse, err error) {
	ctx, request := s.e.Begin(ctx, "LeaseRevoke")
	defer func() { request.End(err) }()
	err = s.e.WithLeader(ctx, r, func(ctx context.Context) error {
		rev, err := s.e.Leases.Revoke(ctx, r.ID)
		switch {
		case err != nil:
			return err
		case rev == 0: // the lease had no keys
			resp = &pb.LeaseRevokeResponse{Header: s.e.Reads.StartHeader(ctx)(ctx)}
		default:
			resp = &pb.LeaseRevokeResponse{Header: s.e.Feeds.Header()}
			resp.Header.Revision = rev
		}
		return nil
	})
	return resp, s.serviceError(ctx, err)
}

func (s *leaseServer) LeaseTimeToLive(ctx context.Context, r *pb.LeaseTimeToLiveRequest) (resp *pb.LeaseTimeToLiveResponse, err error) {
	ctx, request := s.e.Begin(ctx, "LeaseTimeToLive")
	defer func() { request.End(err) }()
	err = s.e.WithLeader(ctx, r, func(ctx context.Context) error {
		if r.Keys { // A cross-member transaction is acknowledged before all of its keys are attached.
			if err := s.e.Reads.WaitAllClosed(ctx); err != nil {
				return err
			}
		}
		left, ttl, keys, err := s.e.Leases.TimeToLive(ctx, r.ID, r.Keys)
		if err == nil {
			resp = &pb.LeaseTimeToLiveResponse{Header: s.e.Feeds.KnownHeader(), ID: r.ID, TTL: left, GrantedTTL: ttl, Keys: keys}
		}
		return err
	})
	return resp, s.serviceError(ctx, err)
}

func (s *leaseServer) LeaseLeases(ctx context.Context, r *pb.LeaseLeasesRequest) (_ *pb.LeaseLeasesResponse, err error) {
	ctx, request := s.e.Begin(ctx, "LeaseLeases")
	defer func() { request.End(err) }()
	var ids []int64
	err = s.e.WithLeader(ctx, r, func(ctx context.Context) (err error) {
		ids, err = s.e.Leases.Leases(ctx)
		return err
	})
	if err != nil {
		return nil, s.serviceError(ctx, err)
	}
	resp := &pb.LeaseLeasesResponse{Header: s.e.Feeds.KnownHeader(), Leases: make([]*pb.LeaseStatus, len(ids))}
	for i, id := range ids {
		resp.Leases[i] = &pb.LeaseStatus{ID: id}
	}
	return resp, nil
}

// LeaseKeepAlive renews leases concurrently. The response for an expired lease
// waits until its keys are deleted, which must not delay the other leases.
func (s *leaseServer) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	out := &outbox{woken: make(chan struct{}, 1), pending: map[int64]*pendingRenewals{}}
	// Both goroutines end with the stream, when this method returns.
	received, sent := make(chan error, 1), make(chan error, 1)
	go func() { received <- s.renew(stream, out) }()
	go func() { sent <- out.send(stream) }()
	return s.e.StreamWithLeader(stream.Context(), &pb.LeaseKeepAliveRequest{}, func(ctx context.Context) error {
		for {
			select {
			case err := <-received:
				if err != nil {
					return err
				}
				received = nil // send the remaining responses first
			case err := <-sent:
				return err
			case <-ctx.Done():
				return grpcError(ctx.Err())
			case <-s.e.Stopper.Context().Done():
				return grpcError(s.e.Stopper.Cause())
			}
		}
	})
}

// renew starts renewals for the stream's requests until the client stops
// sending.
func (s *leaseServer) renew(stream pb.Lease_LeaseKeepAliveServer, out *outbox) error {
	for {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			out.closeInput()
			return nil
		}
		if err != nil {
			return err
		}
		known, _ := s.e.Leases.Cache().Live(r.ID)
		if a := out.expect(r.ID, known.Grant); a != nil {
			s.renewFor(stream.Context(), out, r.ID, a)
		}
	}
}

// renewFor renews a lease for the pending requests of a stream. It renews again
// if more requests have arrived meanwhile.
func (s *leaseServer) renewFor(ctx context.Context, out *outbox, id int64, a *pendingRenewals) {
	// As in etcd, the header is taken before the renewal. A successful response
	// then never has a later revision than the lease's revocation.
	h := s.e.Feeds.KnownHeader()
	s.e.Leases.Renew(ctx, id, func(ttl int64, err error) {
		if out.add(a, &pb.LeaseKeepAliveResponse{Header: h, ID: id, TTL: ttl}, s.serviceError(ctx, err)) {
			s.renewFor(ctx, out, id, a)
		}
	})
}

// outbox queues keep-alive responses for the one goroutine that may send on the
// stream. It is safe for concurrent use.
type outbox struct {
	woken chan struct{}

	mu        sync.Mutex
	responses []*pb.LeaseKeepAliveResponse
	pending   map[int64]*pendingRenewals // by lease ID
	closed    bool                       // the client sends no more requests
	err       error
}

// pendingRenewals counts the keep-alive requests for one lease that await a
// response. They pile up while the coordinator is unavailable, because clients
// keep repeating them.
type pendingRenewals struct {
	grant int64 // the lease's grant as known when they arrived, or 0
	// now counts the requests that the renewal in flight serves, and next those
	// that arrived after it began.
	now, next int
}

// expect records a keep-alive request for a lease with the given grant, which
// is 0 if none is known. It returns the requests to start a renewal for, or nil
// if this one must wait for the renewal in flight.
//
// A renewal that began under a different grant is superseded instead. It may be
// waiting for unavailable members, only to report that the lease does not
// exist.
func (o *outbox) expect(id, grant int64) *pendingRenewals {
	o.mu.Lock()
	defer o.mu.Unlock()
	a := &pendingRenewals{grant: grant, now: 1}
	if before := o.pending[id]; before != nil {
		if before.grant == grant {
			before.next++
			return nil
		}
		a.now += before.now + before.next
	}
	o.pending[id] = a
	return a
}

// add records the result of a renewal, and reports whether the caller must
// start another. It drops the result of a superseded renewal.
//
// As in etcd, an error ends the stream. The other pending responses are sent
// first, so that one failing lease does not hide the renewal of the others.
func (o *outbox) add(a *pendingRenewals, resp *pb.LeaseKeepAliveResponse, err error) (again bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.pending[resp.ID] != a {
		return false
	}
	defer syncutil.Wake(o.woken)
	if err == nil {
		o.responses = append(o.responses, slices.Repeat([]*pb.LeaseKeepAliveResponse{resp}, a.now)...)
	} else {
		o.err = err
	}
	if a.now, a.next = a.next, 0; a.now == 0 {
		delete(o.pending, resp.ID)
	}
	return a.now > 0
}

func (o *outbox) closeInput() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.closed = true
	syncutil.Wake(o.woken)
}

// send sends responses until none are left to come or the stream ends. It
// returns the error of the stream or of a failed renewal.
func (o *outbox) send(stream pb.Lease_LeaseKeepAliveServer) error {
	for {
		o.mu.Lock()
		responses, done, failed := o.responses, len(o.pending) == 0 && (o.closed || o.err != nil), o.err
		o.responses = nil
		o.mu.Unlock()
		for _, resp := range responses {
			if err := stream.Send(resp); err != nil {
				return err
			}
		}
		if done {
			return failed
		}
		select {
		case <-o.woken:
		case <-stream.Context().Done():
			return stream.Context().Err()
		}
	}
}

func (s *leaseServer) serviceError(ctx context.Context, err error) error {
	return nameCluster(ctx, s.nameClusters, grpcError(s.e.RequestError(ctx, err)))
}

var _ pb.LeaseServer = (*leaseServer)(nil)
