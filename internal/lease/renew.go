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

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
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
	rec, ok := l.book.Living(id)
	if !ok || l.hasRest(rec) {
		l.renewUnknown(id, w) //nolint:contextcheck // other callers share the renewal
		return
	}
	l.renew.add(ctx, rec.Grant, func(ttl int64, err error) { //nolint:contextcheck // other callers share the renewal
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
func join(ws []waiter, more ...waiter) []waiter {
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
	l.unknown[id] = join(ws, w)
	if asked {
		return
	}
	l.life.Spawn(func() {
		ttl, err := syncutil.Retry(l.life.Context(), syncutil.RetryPolicy{Retryable: wire.Passing},
			func(ctx context.Context) (int64, error) { return l.renewByName(ctx, id) })
		switch {
		case err == nil:
			if l.unrenewed.Ends() {
				l.cfg.Logger.Info("leases are renewed again")
			}
		case l.life.Stopped():
			return
		case l.unrenewed.Begins():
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

func (l *Lessor) renewByName(ctx context.Context, id int64) (int64, error) {
	for {
		rec, lives, err := l.sentinel(ctx, id)
		if err != nil {
			return 0, err
		}
		if !lives {
			return 0, l.clear(ctx, id)
		}
		var ttl int64
		if err = l.own(ctx, id, rec); err == nil {
			ttl, err = l.renew.once(ctx, rec.Grant)
		}
		if ttl > 0 || err != nil && !errors.Is(err, errGone) {
			return ttl, err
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
	lease pb.LeaseClient
	life  *syncutil.Stopper
	log   *zap.Logger
	woken chan struct{}

	outage syncutil.Outage // of the shared stream

	mu      sync.Mutex
	running bool
	queue   []*renewal          // ready to send; excludes timers in inFlight
	waiting map[int64]*renewal  // unsent renewals: queued, or behind one in flight
	out     map[int64]struct{}  // timers with a renewal in flight
	sent    []*renewal          // in flight on the shared stream, in order
	alone   int                 // number of dedicated streams
	runs    map[int64]time.Time // time before which each timer cannot expire
}

type renewal struct {
	grant int64
	at    time.Time // when it was sent on the shared stream
	who   []waiter
}

const (
	// renewTimeout is how long the coordinator may take to respond before the
	// stream is considered dead.
	renewTimeout = 5 * time.Second
	// maxDedicatedStreams limits the streams that serve a single timer.
	aloneAtOnce = 1024
)

func newRenewer(stopper *syncutil.Stopper, cfg Config) *renewer {
	return &renewer{
		lease: cfg.Lease, life: stopper, log: cfg.Logger, woken: make(chan struct{}, 1),
		waiting: map[int64]*renewal{}, out: map[int64]struct{}{}, runs: map[int64]time.Time{},
	}
}

// add queues a renewal of a timer. done must be fast, and may not be called if
// ctx ends. It receives an error only if the coordinator rejects the request.
func (rn *renewer) add(ctx context.Context, g int64, done func(ttl int64, err error)) {
	rn.mu.Lock()
	defer rn.mu.Unlock()
	if !rn.running {
		rn.running = true
		rn.life.Spawn(rn.run)
	}
	r := rn.waiting[g]
	if r == nil {
		r = &renewal{grant: g}
		rn.waiting[g] = r
		if _, out := rn.out[g]; !out {
			rn.queue = append(rn.queue, r)
			syncutil.Wake(rn.woken)
		}
	}
	r.who = join(r.who, waiter{ctx, done})
}

// finishLocked ends a timer's renewal in flight and queues the next one.
func (rn *renewer) answeredLocked(g int64) {
	delete(rn.out, g)
	if r := rn.waiting[g]; r != nil {
		rn.queue = append(rn.queue, r)
		syncutil.Wake(rn.woken)
	}
}

// joinLocked moves the waiters of a timer's next renewal to r, which is about
// to be resent. That is safe because they arrived before the resend.
func (rn *renewer) joinLocked(r *renewal) {
	if next := rn.waiting[r.grant]; next != nil {
		r.who = join(r.who, next.who...)
		delete(rn.waiting, r.grant)
	}
}

// renewAndWait renews a timer and returns its TTL, or 0 if it does not exist.
func (rn *renewer) once(ctx context.Context, g int64) (int64, error) {
	type result struct {
		ttl int64
		err error
	}
	answered := make(chan result, 1)
	rn.add(ctx, g, func(ttl int64, err error) { answered <- result{ttl, err} })
	select {
	case a := <-answered:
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
		delete(rn.runs, g)
		return
	}
	// leave a third for network delay
	rn.runs[g] = at.Add(time.Duration(min(ttl, maxTTL)) * time.Second / 3 * 2)
}

// prune drops the entries of aliveUntil that have passed.
func (rn *renewer) forget() {
	rn.mu.Lock()
	defer rn.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(rn.runs, func(_ int64, until time.Time) bool { return until.Before(now) })
}

// run serves the queue until the renewer's context ends.
func (rn *renewer) run() {
	var retry syncutil.Backoff
	refusals := 0 // consecutive; an expired token causes only one
	for !rn.life.Stopped() {
		answered, err := rn.serve()
		if rn.life.Stopped() {
			return
		}
		if answered {
			retry.Reset()
		}
		switch {
		case !refused(err):
			refusals = 0
		case answered:
			refusals = 1
		default:
			refusals++
		}
		if rn.outage.Begins() {
			rn.log.Warn("the keep-alive stream failed; retrying", zap.Error(err))
		}
		rn.mu.Lock()
		if len(rn.sent) > 0 {
			delete(rn.runs, rn.sent[0].grant) // it may have blocked the others
		}
		for _, r := range rn.sent {
			rn.joinLocked(r)
			delete(rn.out, r.grant)
			rn.waiting[r.grant] = r
		}
		rn.queue, rn.sent = append(rn.sent, rn.queue...), nil
		var rejected []*renewal
		if refusals > 1 {
			rejected, rn.queue = rn.queue, nil
			for _, r := range rejected {
				delete(rn.waiting, r.grant)
			}
		}
		rn.mu.Unlock()
		for _, r := range rejected {
			for _, w := range r.who {
				w.done(0, wire.Name("", err))
			}
		}
		retry.Wait(rn.life.Context())
	}
}

// serve sends and receives on one stream until it fails, and reports whether
// any response arrived.
func (rn *renewer) serve() (answered bool, err error) {
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(rn.life.Context()))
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
			return answered, err
		}
		r := rn.answer(resp, overdue)
		if r == nil {
			return answered, errNotAsked(resp)
		}
		if answered = true; rn.outage.Ends() {
			rn.log.Info("the keep-alive stream has recovered")
		}
		for _, w := range r.who {
			w.done(resp.TTL, nil)
		}
	}
}

func errNotAsked(resp *pb.LeaseKeepAliveResponse) error {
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
		case <-rn.woken:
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
		case now.Before(rn.runs[r.grant]):
			r.at = now
			batch = append(batch, r)
		case rn.alone == aloneAtOnce:
			left = append(left, r)
			continue
		default:
			rn.alone++
			rn.life.Spawn(func() { rn.renewAlone(r) })
		}
		delete(rn.waiting, r.grant)
		rn.out[r.grant] = struct{}{}
	}
	clear(rn.queue[len(left):])
	rn.queue = left
	return batch
}

// isRejection reports whether a stream's error is a definite rejection. The
// code Unknown is not, because a server that has lost its leadership returns
// it.
func refused(err error) bool {
	switch status.Code(err) {
	case codes.Unknown, codes.Internal:
		return false
	}
	return !wire.Passing(err)
}

// renewDedicated renews a timer on a stream of its own. It retries until the
// coordinator responds or rejects it, or the renewer stops.
func (rn *renewer) renewAlone(r *renewal) {
	for retry := (syncutil.Backoff{}); ; {
		rn.mu.Lock()
		rn.joinLocked(r)
		rn.mu.Unlock()
		at := time.Now()
		ttl, err := rn.ask(r.grant)
		if err == nil || refused(err) {
			rn.mu.Lock()
			rn.alone--
			rn.startedLocked(r.grant, at, ttl)
			rn.answeredLocked(r.grant)
			rn.mu.Unlock()
			syncutil.Wake(rn.woken) // a queued renewal may be waiting for a free stream
			for _, w := range r.who {
				w.done(ttl, wire.Name("", err))
			}
			return
		}
		rn.log.Debug("a keep-alive got no response; retrying", zap.Error(err))
		if !retry.Wait(rn.life.Context()) {
			return
		}
	}
}

func (rn *renewer) ask(g int64) (ttl int64, err error) {
	ctx, cancel := context.WithTimeout(clientv3.WithRequireLeader(rn.life.Context()), renewTimeout)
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
		return 0, errNotAsked(resp)
	}
	return resp.TTL, nil
}

// matchResponse removes and returns the oldest renewal on the shared stream. It
// returns nil if the response is for another timer.
func (rn *renewer) answer(resp *pb.LeaseKeepAliveResponse, overdue *time.Timer) *renewal {
	rn.mu.Lock()
	defer rn.mu.Unlock()
	if len(rn.sent) == 0 || rn.sent[0].grant != resp.ID {
		return nil
	}
	r := rn.sent[0]
	rn.sent = rn.sent[1:]
	rn.startedLocked(r.grant, r.at, resp.TTL)
	rn.answeredLocked(r.grant)
	overdue.Stop()
	if len(rn.sent) > 0 {
		overdue.Reset(renewTimeout)
	}
	return r
}
