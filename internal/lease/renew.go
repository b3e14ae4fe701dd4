package lease

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Renew resets a lease to its full TTL, without blocking. It calls done with
// the TTL in seconds, or with 0 if the lease does not exist, in which case all
// its keys are gone. It retries while a cluster does not respond, and reports
// permanent errors such as a rejection.
//
// done is called once, from a goroutine that also serves other callers. It may
// not be called if ctx ends or the lessor is closed first.
func (l *Lessor) Renew(ctx context.Context, id int64, done func(ttl int64, err error)) {
	w := waiter{ctx, done}
	rec, ok := l.cache.Live(id)
	if !ok || l.mayUseTempTimer(rec) {
		l.renewUnknown(id, w) //nolint:contextcheck // other callers share the renewal
		return
	}
	l.renew.of(rec.Grant).add(ctx, rec.Grant, func(ttl int64, err error) { //nolint:contextcheck // other callers share the renewal
		if ttl > 0 || err != nil {
			done(ttl, err)
			return
		}
		l.renewUnknown(id, w)
	})
}

// waiter is a caller that waits for a renewal until its context ends.
type waiter struct {
	ctx  context.Context
	done func(ttl int64, err error)
}

// addWaiters appends to ws. Before it grows the slice, it drops the waiters
// that have left, because clients keep sending keep-alives during an outage.
func addWaiters(ws []waiter, more ...waiter) []waiter {
	if len(ws)+len(more) > cap(ws) {
		ws = slices.DeleteFunc(ws, func(w waiter) bool { return w.ctx.Err() != nil })
	}
	return append(ws, more...)
}

// renewUnknown renews a lease whose timer this process does not know: the
// coordinator has lost it, the cache is stale, or the lease was imported or has
// ended. Concurrent callers share the result.
func (l *Lessor) renewUnknown(id int64, w waiter) {
	l.mu.Lock()
	defer l.mu.Unlock()
	ws, asked := l.unknown[id]
	l.unknown[id] = addWaiters(ws, w)
	if asked {
		return
	}
	l.stopper.Spawn(func() {
		ttl, err := syncutil.Retry(l.stopper.Context(), wire.WhileTransient,
			func(ctx context.Context) (int64, error) { return l.renewByID(ctx, id) })
		switch {
		case err == nil:
			if l.renewOutage.End() {
				l.cfg.Logger.Info("leases are renewed again")
			}
		case l.stopper.Stopped():
			return
		case !l.retired() && l.renewOutage.Begin():
			l.cfg.Logger.Warn("failed to renew a lease", zap.Int64("lease", id), zap.Error(err))
		}
		l.mu.Lock()
		ws := l.unknown[id]
		delete(l.unknown, id)
		l.mu.Unlock()
		for _, w := range ws {
			w.done(ttl, err)
		}
	})
}

func (l *Lessor) renewByID(ctx context.Context, id int64) (int64, error) {
	for {
		rec, alive, err := l.lookUp(ctx, id)
		if err != nil || !alive {
			return 0, err
		}
		var ttl int64
		if err = l.adoptSentinel(ctx, id, rec); err == nil {
			ttl, err = l.renew.of(rec.Grant).renewAndWait(ctx, rec.Grant)
		}
		if ttl > 0 || err != nil && !errors.Is(err, errGone) {
			return ttl, err
		}
		if err := l.restoreTimer(ctx, id); err != nil {
			return 0, err
		}
	}
}

// renewer renews timers over one stream to the coordinator, which it opens on
// first use. It is safe for concurrent use.
//
// The coordinator responds in order, and responds for an expired timer only
// after revoking it, which is slow when thousands expire at once. So only
// timers that cannot have expired use the shared stream. Any other gets a
// stream of its own.
//
// Callers share a renewal of the same timer that has not been sent yet, and a
// timer has at most one renewal in flight. So renewals do not pile up during an
// outage, however long it lasts and however often clients retry.
type renewer struct {
	lease   pb.LeaseClient
	stopper *syncutil.Stopper
	log     *zap.Logger
	wake    chan struct{}

	outage *syncutil.Outage // of any renewer's shared stream

	mu         sync.Mutex
	running    bool
	queue      []*renewal          // ready to send; excludes timers in inFlight
	waiting    map[int64]*renewal  // unsent renewals: queued, or behind one in flight
	inFlight   map[int64]struct{}  // timers with a renewal in flight
	sent       []*renewal          // in flight on the shared stream, in order
	dedicated  int                 // number of dedicated streams
	aliveUntil map[int64]time.Time // time before which each timer cannot expire
}

type renewal struct {
	grant   int64
	at      time.Time // when it was sent on the shared stream
	waiters []waiter
}

const (
	// renewTimeout is how long the coordinator may take to respond before the
	// stream is considered dead.
	renewTimeout = 5 * time.Second
	// maxDedicatedStreams limits a renewer's streams that serve a single timer.
	maxDedicatedStreams = 32
)

func newRenewer(stopper *syncutil.Stopper, cfg Config, outage *syncutil.Outage) *renewer {
	return &renewer{
		lease: cfg.Lease, stopper: stopper, log: cfg.Logger, outage: outage, wake: make(chan struct{}, 1),
		waiting: map[int64]*renewal{}, inFlight: map[int64]struct{}{}, aliveUntil: map[int64]time.Time{},
	}
}

// add queues a renewal of a timer. done must be fast, and may not be called if
// ctx ends. It receives an error only if the coordinator rejects the request.
func (rn *renewer) add(ctx context.Context, g int64, done func(ttl int64, err error)) {
	rn.mu.Lock()
	defer rn.mu.Unlock()
	if !rn.running {
		rn.running = true
		rn.stopper.Spawn(rn.run)
	}
	r := rn.waiting[g]
	if r == nil {
		r = &renewal{grant: g}
		rn.waiting[g] = r
		if _, out := rn.inFlight[g]; !out {
			rn.queue = append(rn.queue, r)
			syncutil.Wake(rn.wake)
		}
	}
	r.waiters = addWaiters(r.waiters, waiter{ctx, done})
}

// finishLocked ends a timer's renewal in flight and queues the next one.
func (rn *renewer) finishLocked(g int64) {
	delete(rn.inFlight, g)
	if r := rn.waiting[g]; r != nil {
		rn.queue = append(rn.queue, r)
		syncutil.Wake(rn.wake)
	}
}

// joinLocked moves the waiters of a timer's next renewal to r, which is about to be
// resent. Sharing r is safe, because those waiters arrived before the resend.
func (rn *renewer) joinLocked(r *renewal) {
	if next := rn.waiting[r.grant]; next != nil {
		r.waiters = addWaiters(r.waiters, next.waiters...)
		delete(rn.waiting, r.grant)
	}
}

// renewAndWait renews a timer and returns its TTL, or 0 if it does not exist.
func (rn *renewer) renewAndWait(ctx context.Context, g int64) (int64, error) {
	type result struct {
		ttl int64
		err error
	}
	responded := make(chan result, 1)
	rn.add(ctx, g, func(ttl int64, err error) { responded <- result{ttl, err} })
	select {
	case a := <-responded:
		return a.ttl, a.err
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

// started records that a timer was started or renewed no earlier than at. A TTL
// of 0 means that it does not exist.
func (rn *renewer) started(g int64, at time.Time, ttl int64) {
	rn.mu.Lock()
	defer rn.mu.Unlock()
	rn.startedLocked(g, at, ttl)
}

func (rn *renewer) startedLocked(g int64, at time.Time, ttl int64) {
	if ttl <= 0 {
		delete(rn.aliveUntil, g)
		return
	}
	// leave a third for network delay
	rn.aliveUntil[g] = at.Add(time.Duration(min(ttl, maxTTL)) * time.Second / 3 * 2)
}

// prune drops the entries of aliveUntil that have passed.
func (rn *renewer) prune() {
	rn.mu.Lock()
	defer rn.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(rn.aliveUntil, func(_ int64, until time.Time) bool { return until.Before(now) })
}

// run serves the queue until the renewer's context ends.
func (rn *renewer) run() {
	var retry syncutil.Backoff
	rejections := 0 // consecutive; an expired token causes only one
	for !rn.stopper.Stopped() {
		opened := time.Now()
		responded, err := rn.serve()
		if rn.stopper.Stopped() {
			return
		}
		if responded {
			retry.Reset()
		}
		switch {
		case !isRejection(err):
			rejections = 0
		case responded:
			rejections = 1
		default:
			rejections++
		}
		rn.mu.Lock()
		// A restart of its server breaks a stream too, but then the next stream works.
		worked := responded || (len(rn.sent) == 0 && time.Since(opened) > time.Second)
		if !worked && rn.outage.Begin() {
			rn.log.Warn("the keep-alive stream failed; retrying", zap.Error(err))
		}
		if len(rn.sent) > 0 {
			delete(rn.aliveUntil, rn.sent[0].grant) // it may have blocked the others
		}
		for _, r := range rn.sent {
			rn.joinLocked(r)
			delete(rn.inFlight, r.grant)
			rn.waiting[r.grant] = r
		}
		rn.queue, rn.sent = append(rn.sent, rn.queue...), nil
		var rejected []*renewal
		if rejections > 1 {
			rejected, rn.queue = rn.queue, nil
			for _, r := range rejected {
				delete(rn.waiting, r.grant)
			}
		}
		rn.mu.Unlock()
		for _, r := range rejected {
			for _, w := range r.waiters {
				w.done(0, wire.WithMember("", err))
			}
		}
		retry.Wait(rn.stopper.Context())
	}
}

// serve sends and receives on one stream until it fails, and reports whether
// any response arrived.
func (rn *renewer) serve() (responded bool, err error) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(rn.stopper.Context()))
	var sender sync.WaitGroup
	defer sender.Wait()
	defer cancel()
	stream, err := rn.lease.LeaseKeepAlive(ctx)
	if err != nil {
		return false, err
	}
	overdue := time.AfterFunc(renewTimeout, cancel)
	overdue.Stop()
	defer overdue.Stop()
	sender.Go(func() {
		for batch := rn.take(ctx, overdue); batch != nil; batch = rn.take(ctx, overdue) {
			for _, r := range batch {
				if stream.Send(&pb.LeaseKeepAliveRequest{ID: r.grant}) != nil {
					return // Recv returns the cause
				}
			}
		}
	})
	for {
		resp, err := stream.Recv()
		if err != nil {
			return responded, err
		}
		r := rn.matchResponse(resp, overdue)
		if r == nil {
			return responded, errUnexpectedResponse(resp)
		}
		responded = true
		if rn.outage.End() {
			rn.log.Info("the keep-alive stream has recovered")
		}
		for _, w := range r.waiters {
			w.done(resp.TTL, nil)
		}
	}
}

func errUnexpectedResponse(resp *pb.LeaseKeepAliveResponse) error {
	return fmt.Errorf("metaetcd: the coordinator renewed lease %x, which was not requested", resp.ID)
}

// take waits for renewals to send on the shared stream. It returns nil if ctx
// ends.
func (rn *renewer) take(ctx context.Context, overdue *time.Timer) []*renewal {
	for {
		rn.mu.Lock()
		batch := rn.nextLocked() //nolint:contextcheck // dedicated streams outlive the shared one
		if len(batch) > 0 {
			if len(rn.sent) == 0 {
				overdue.Reset(renewTimeout)
			}
			rn.sent = append(rn.sent, batch...)
		}
		rn.mu.Unlock()
		if len(batch) > 0 {
			return batch
		}
		select {
		case <-rn.wake:
		case <-ctx.Done():
			return nil
		}
	}
}

// nextLocked returns the queued renewals for the shared stream and starts
// dedicated streams for the others. Those above maxDedicatedStreams stay
// queued.
func (rn *renewer) nextLocked() (batch []*renewal) {
	now, left := time.Now(), rn.queue[:0]
	for _, r := range rn.queue {
		switch {
		case now.Before(rn.aliveUntil[r.grant]):
			r.at = now
			batch = append(batch, r)
		case rn.dedicated == maxDedicatedStreams:
			left = append(left, r)
			continue
		default:
			rn.dedicated++
			rn.stopper.Spawn(func() { rn.renewDedicated(r) })
		}
		delete(rn.waiting, r.grant)
		rn.inFlight[r.grant] = struct{}{}
	}
	clear(rn.queue[len(left):])
	rn.queue = left
	return batch
}

// isRejection reports whether a stream's error is a definite rejection. The
// code Unknown is not, because a server that has lost its leadership returns
// it.
func isRejection(err error) bool {
	switch status.Code(err) {
	case codes.Unknown, codes.Internal:
		return false
	}
	return !wire.IsTransient(err)
}

// renewDedicated renews a timer on a stream of its own. It retries until the
// coordinator responds or rejects it, or the renewer stops.
func (rn *renewer) renewDedicated(r *renewal) {
	for retry := (syncutil.Backoff{}); ; {
		rn.mu.Lock()
		rn.joinLocked(r)
		rn.mu.Unlock()
		at := time.Now()
		ttl, err := rn.keepAliveOnce(r.grant)
		if err == nil || isRejection(err) {
			rn.mu.Lock()
			rn.dedicated--
			rn.startedLocked(r.grant, at, ttl)
			rn.finishLocked(r.grant)
			rn.mu.Unlock()
			syncutil.Wake(rn.wake) // a queued renewal may be waiting for a free stream
			for _, w := range r.waiters {
				w.done(ttl, wire.WithMember("", err))
			}
			return
		}
		rn.log.Debug("a keep-alive got no response; retrying", zap.Error(err))
		if !retry.Wait(rn.stopper.Context()) {
			return
		}
	}
}

func (rn *renewer) keepAliveOnce(g int64) (ttl int64, err error) {
	ctx, cancel := context.WithTimeout(clientv3.WithRequireLeader(rn.stopper.Context()), renewTimeout)
	defer cancel()
	stream, err := rn.lease.LeaseKeepAlive(ctx)
	if err != nil {
		return 0, err
	}
	if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: g}); err != nil && !errors.Is(err, io.EOF) {
		// after EOF, Recv returns the cause
		return 0, err
	}
	resp, err := stream.Recv()
	switch {
	case err != nil:
		return 0, err
	case resp.ID != g:
		return 0, errUnexpectedResponse(resp)
	}
	return resp.TTL, nil
}

// matchResponse removes and returns the oldest renewal on the shared stream. It
// returns nil if the response is for another timer.
func (rn *renewer) matchResponse(resp *pb.LeaseKeepAliveResponse, overdue *time.Timer) *renewal {
	rn.mu.Lock()
	defer rn.mu.Unlock()
	if len(rn.sent) == 0 || rn.sent[0].grant != resp.ID {
		return nil
	}
	r := rn.sent[0]
	rn.sent = rn.sent[1:]
	rn.startedLocked(r.grant, r.at, resp.TTL)
	rn.finishLocked(r.grant)
	overdue.Stop()
	if len(rn.sent) > 0 {
		overdue.Reset(renewTimeout)
	}
	return r
}
