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

// firstKeepAlive is how long the first keep-alive of a lease may take. clientv3 makes its default of it, 5 seconds.
const firstKeepAlive = time.Second

// Grant creates a lease that ends when it is not kept alive for ttl seconds; the answer has the TTL that the coordinator made of it, which is
// longer where ttl is shorter than etcd's least. It needs the coordinator and one member. Errors are etcd's, among them
// rpctypes.ErrLeaseTTLTooLarge.
func (c *Client) Grant(ctx context.Context, ttl int64) (*clientv3.LeaseGrantResponse, error) {
	return c.lessor.Grant(ctx, ttl)
}

// Revoke ends a lease, and returns when its keys are deleted, on all members. The keys go at one revision, that of the answer; a lease
// with more than 4,096 keys, or fewer where Config.MemberTxnOps says so, ends at several, of which this is the last. It fails with
// rpctypes.ErrLeaseNotFound if there is no such lease. It needs the coordinator and every member.
func (c *Client) Revoke(ctx context.Context, id clientv3.LeaseID) (*clientv3.LeaseRevokeResponse, error) {
	return c.lessor.Revoke(ctx, id)
}

// TimeToLive returns the seconds that a lease has left, -1 if there is no such lease, and those that it was granted. With
// [clientv3.WithAttachedKeys] the answer has the lease's keys, of all members, sorted; that needs every member, and the rest the coordinator
// alone.
func (c *Client) TimeToLive(ctx context.Context, id clientv3.LeaseID, opts ...clientv3.LeaseOption) (*clientv3.LeaseTimeToLiveResponse, error) {
	return c.lessor.TimeToLive(ctx, id, opts...)
}

// Leases returns all leases, those first that end first. It needs the coordinator alone.
func (c *Client) Leases(ctx context.Context) (*clientv3.LeaseLeasesResponse, error) {
	return c.lessor.Leases(ctx)
}

// KeepAlive keeps a lease alive until ctx ends or the client is closed. The channel carries the answers and has to be read; those that find it
// full are dropped. It is closed with ctx, with the client, when the lease has ended, and when no answer has come for the TTL, or for 5 seconds
// at first: then the lease may have ended. Keep-alives need the coordinator alone. While it does not answer, they are repeated; when it has
// lost its data, the lease goes on with its full TTL.
func (c *Client) KeepAlive(ctx context.Context, id clientv3.LeaseID) (<-chan *clientv3.LeaseKeepAliveResponse, error) {
	return c.lessor.KeepAlive(ctx, id)
}

// KeepAliveOnce gives a lease its full TTL once more. It fails with rpctypes.ErrLeaseNotFound if the lease has ended, and with the error of a cluster
// that refuses what it takes. While one does not answer, it waits.
func (c *Client) KeepAliveOnce(ctx context.Context, id clientv3.LeaseID) (*clientv3.LeaseKeepAliveResponse, error) {
	return c.lessor.KeepAliveOnce(ctx, id)
}

// leaseServer is etcd's Lease service over the meta cluster.
type leaseServer struct {
	pb.UnsafeLeaseServer
	e     *engine.Engine
	names bool // see kvServer
}

func (s *leaseServer) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest) (_ *pb.LeaseGrantResponse, err error) {
	ctx, request := s.e.Begin(ctx, "LeaseGrant")
	defer func() { request.End(err) }()
	header := s.e.Reads.StartHeader(ctx)
	id, ttl, err := s.e.Leases.Grant(ctx, r.ID, r.TTL)
	if err != nil {
		return nil, s.fault(ctx, err)
	}
	return &pb.LeaseGrantResponse{Header: header(ctx), ID: id, TTL: ttl}, nil
}

func (s *leaseServer) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest) (_ *pb.LeaseRevokeResponse, err error) {
	ctx, request := s.e.Begin(ctx, "LeaseRevoke")
	defer func() { request.End(err) }()
	rev, err := s.e.Leases.Revoke(ctx, r.ID)
	if err != nil {
		return nil, s.fault(ctx, err)
	}
	if rev == 0 { // it had no keys
		return &pb.LeaseRevokeResponse{Header: s.e.Reads.StartHeader(ctx)(ctx)}, nil
	}
	h := s.e.Feeds.Header()
	h.Revision = rev
	return &pb.LeaseRevokeResponse{Header: h}, nil
}

func (s *leaseServer) LeaseTimeToLive(ctx context.Context, r *pb.LeaseTimeToLiveRequest) (_ *pb.LeaseTimeToLiveResponse, err error) {
	ctx, request := s.e.Begin(ctx, "LeaseTimeToLive")
	defer func() { request.End(err) }()
	if r.Keys { // transactions over members are answered before all their keys are attached
		if err := s.e.Reads.Settle(ctx); err != nil {
			return nil, s.fault(ctx, err)
		}
	}
	left, ttl, keys, err := s.e.Leases.TimeToLive(ctx, r.ID, r.Keys)
	if err != nil {
		return nil, s.fault(ctx, err)
	}
	return &pb.LeaseTimeToLiveResponse{Header: s.e.Feeds.KnownHeader(), ID: r.ID, TTL: left, GrantedTTL: ttl, Keys: keys}, nil
}

func (s *leaseServer) LeaseLeases(ctx context.Context, _ *pb.LeaseLeasesRequest) (_ *pb.LeaseLeasesResponse, err error) {
	ctx, request := s.e.Begin(ctx, "LeaseLeases")
	defer func() { request.End(err) }()
	ids, err := s.e.Leases.Leases(ctx)
	if err != nil {
		return nil, s.fault(ctx, err)
	}
	resp := &pb.LeaseLeasesResponse{Header: s.e.Feeds.KnownHeader(), Leases: make([]*pb.LeaseStatus, len(ids))}
	for i, id := range ids {
		resp.Leases[i] = &pb.LeaseStatus{ID: id}
	}
	return resp, nil
}

// LeaseKeepAlive renews leases as their requests come, without waiting for one before the next: a lease that has ended is
// answered when its keys are gone, which may take.
func (s *leaseServer) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	out := &outbox{woken: make(chan struct{}, 1), asked: map[int64]*asked{}}
	received, sent := make(chan error, 1), make(chan error, 1) // both end with the stream, when this returns
	go func() { received <- s.renew(stream, out) }()
	go func() { sent <- out.send(stream) }()
	for {
		select {
		case err := <-received:
			if err != nil {
				return err
			}
			received = nil // the answers go out first
		case err := <-sent:
			return err
		case <-s.e.Life.Context().Done():
			return grpcError(s.e.Life.Cause())
		}
	}
}

// renew starts a renewal for every request, until there are no more.
func (s *leaseServer) renew(stream pb.Lease_LeaseKeepAliveServer, out *outbox) error {
	for {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			out.last()
			return nil
		}
		if err != nil {
			return err
		}
		known, _ := s.e.Leases.Book().Living(r.ID)
		if a := out.expect(r.ID, known.Grant); a != nil {
			s.renewFor(stream.Context(), out, r.ID, a)
		}
	}
}

// renewFor renews a lease for those who have asked on a stream, and again for those who ask meanwhile.
func (s *leaseServer) renewFor(ctx context.Context, out *outbox, id int64, a *asked) {
	// As in etcd, the header is older than the renewal: a lease that was revoked later was not renewed later.
	h := s.e.Feeds.KnownHeader()
	s.e.Leases.Renew(ctx, id, func(ttl int64, err error) {
		if out.add(a, &pb.LeaseKeepAliveResponse{Header: h, ID: id, TTL: ttl}, s.fault(ctx, err)) {
			s.renewFor(ctx, out, id, a)
		}
	})
}

// outbox keeps answers for the one goroutine that may send them. Safe for concurrent use.
type outbox struct {
	woken chan struct{}

	mu      sync.Mutex
	answers []*pb.LeaseKeepAliveResponse
	asked   map[int64]*asked // by lease, until all is answered
	closed  bool             // no more of them
	err     error
}

// asked counts the requests for a lease that have no answer yet. A client repeats them all the time while the coordinator is silent.
type asked struct {
	grant     int64 // of the lease, as far as was known when they came; 0: none
	now, next int   // those that the renewal on its way is for, and those that came later
}

// expect notes a request for a lease, of which a grant is known, or none (0), and returns for whom a renewal has to be started. nil: the one on its way
// is waited for. One that began when another grant was known, or none, is not: it may wait for members that are away, to say that there is no lease.
func (o *outbox) expect(id, grant int64) *asked {
	o.mu.Lock()
	defer o.mu.Unlock()
	a := &asked{grant: grant, now: 1}
	if before := o.asked[id]; before != nil {
		if before.grant == grant {
			before.next++
			return nil
		}
		a.now += before.now + before.next
	}
	o.asked[id] = a
	return a
}

// add takes the answer to a renewal, or the error that there is instead of one, and reports whether the next one has to be started. It drops that of a
// renewal whose place another one has taken. An error ends the stream, as in etcd, but not before the answers that are expected beside it: one lease
// that cannot be renewed does not keep the client from hearing of the others.
func (o *outbox) add(a *asked, resp *pb.LeaseKeepAliveResponse, err error) (again bool) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.asked[resp.ID] != a {
		return false
	}
	defer syncutil.Wake(o.woken)
	if err == nil {
		o.answers = append(o.answers, slices.Repeat([]*pb.LeaseKeepAliveResponse{resp}, a.now)...)
	} else {
		o.err = err
	}
	if a.now, a.next = a.next, 0; a.now == 0 {
		delete(o.asked, resp.ID)
	}
	return a.now > 0
}

func (o *outbox) last() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.closed = true
	syncutil.Wake(o.woken)
}

// send sends answers as they come, until the last one has gone or the stream ends. Its error is that of a lease that could not be renewed, or the
// stream's.
func (o *outbox) send(stream pb.Lease_LeaseKeepAliveServer) error {
	for {
		o.mu.Lock()
		answers, done, failed := o.answers, len(o.asked) == 0 && (o.closed || o.err != nil), o.err
		o.answers = nil
		o.mu.Unlock()
		for _, resp := range answers {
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

func (s *leaseServer) fault(ctx context.Context, err error) error {
	return named(ctx, s.names, grpcError(s.e.Over(ctx, err)))
}

var _ pb.LeaseServer = (*leaseServer)(nil)
