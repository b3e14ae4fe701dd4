package service

import (
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// LeaseKeepAlive renews leases concurrently, so unlike etcd it keeps the order of
// responses only for each lease. The response for an expired lease waits until its keys
// are deleted on every member, and the other leases would expire behind it.
func (s *Lease) LeaseKeepAlive(stream pb.Lease_LeaseKeepAliveServer) error {
	out := &outbox{woken: make(chan struct{}, 1), pending: map[int64]*pendingRenewals{}}
	// Renewals begin at once, also while Current waits for the engine of a new topology.
	// They are repeated only if that engine has replaced the first.
	first := s.Process.Now()
	// Both goroutines end with the stream, when this method returns.
	received, sent := make(chan error, 1), make(chan error, 1)
	go func() { received <- s.renew(stream, out) }()
	go func() { sent <- out.send(stream) }()
	for {
		e, err := s.Process.Current(stream.Context())
		if err != nil {
			return s.Errors.Status(err)
		}
		if e != first {
			for id, a := range out.restart() {
				s.renewFor(stream.Context(), out, id, a)
			}
		}
		superseded := false
		err = e.StreamWithLeader(stream.Context(), &pb.LeaseKeepAliveRequest{}, func(ctx context.Context) error {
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
					return s.Errors.Status(ctx.Err())
				case <-e.Stopper.Context().Done():
					superseded = errors.Is(e.Stopper.Cause(), clock.ErrSuperseded)
					return s.Errors.Status(e.Stopper.Cause())
				}
			}
		})
		if !superseded {
			return err
		}
	}
}

// renew starts renewals for the stream's requests until the client stops
// sending.
func (s *Lease) renew(stream pb.Lease_LeaseKeepAliveServer, out *outbox) error {
	for {
		r, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			out.closeInput()
			return nil
		}
		if err != nil {
			return err
		}
		known, _ := s.Process.Now().Leases.Cache().Live(r.ID)
		if a := out.expect(r.ID, known.Grant); a != nil {
			s.renewFor(stream.Context(), out, r.ID, a)
		}
	}
}

// renewFor renews a lease for the pending requests of a stream. It renews again
// if more requests have arrived meanwhile.
func (s *Lease) renewFor(ctx context.Context, out *outbox, id int64, a *pendingRenewals) {
	// As in etcd, the header is taken before the renewal. A successful response
	// then never has a later revision than the lease's revocation.
	e := s.Process.Now()
	// It has Known, not Present. Keep-alives are sent unasked, and a higher revision would make
	// the process's serializable reads of a full member wait.
	h := e.Feeds.HeaderAt(e.Feeds.Known())
	e.Leases.Renew(ctx, id, func(ttl int64, err error) {
		if err = e.RequestError(ctx, err); errors.Is(err, clock.ErrSuperseded) {
			return // see outbox.restart
		}
		if out.add(a, &pb.LeaseKeepAliveResponse{Header: h, ID: id, TTL: ttl}, s.Errors.OfRequest(ctx, err)) {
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

// restart supersedes all renewals in flight, and returns the requests to start
// new ones for, by lease ID. An engine that is replaced drops its renewals.
func (o *outbox) restart() map[int64]*pendingRenewals {
	o.mu.Lock()
	defer o.mu.Unlock()
	for id, a := range o.pending {
		o.pending[id] = &pendingRenewals{grant: a.grant, now: a.now + a.next}
	}
	return maps.Clone(o.pending)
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
	a.now, a.next = a.next, 0
	if a.now == 0 {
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
