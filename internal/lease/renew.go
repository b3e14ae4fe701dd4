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

// Renew gives a lease its full TTL again, in seconds, and tells done: 0 if there is none, and then none of its keys is left. What does not pass by
// itself is told as an error, like the refusal of a cluster; while one does not answer, the renewal goes on. Renew does not wait. done is called
// once, from a goroutine that serves others as well, unless the lessor is closed or ctx ends before: then it may not be.
func (l *Lessor) Renew(ctx context.Context, id int64, done func(ttl int64, err error)) {
	w := waiter{ctx, done}
	rec, ok := l.book.Living(id)
	if !ok || l.hasRest(rec) {
		l.renewUnknown(id, w) //nolint:contextcheck // others share it
		return
	}
	l.renew.add(ctx, rec.Grant, func(ttl int64, err error) { //nolint:contextcheck // others share it
		if ttl > 0 || err != nil {
			done(ttl, err)
			return
		}
		l.renewUnknown(id, w)
	})
}

// waiter waits for a renewal until its context ends.
type waiter struct {
	ctx  context.Context
	done func(ttl int64, err error)
}

// join lets more wait beside others. Those who have left are dropped when there is no room: clients ask again and again while nobody answers.
func join(ws []waiter, more ...waiter) []waiter {
	if len(ws)+len(more) > cap(ws) {
		ws = slices.DeleteFunc(ws, func(w waiter) bool { return w.ctx.Err() != nil })
	}
	return append(ws, more...)
}

// renewUnknown renews a lease of which this process knows no timer: the coordinator may have lost it, the book may be
// behind, it was brought, or it has ended. All who ask meanwhile share the answer.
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
			l.cfg.Logger.Warn("a lease could not be renewed", zap.Int64("lease", id), zap.Error(err))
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

// renewer renews timers over one stream to the coordinator, which is opened with the first of them. Safe for concurrent use.
//
// The coordinator answers in order, and renews a timer that has run out when it has revoked it, which takes long when thousands have run out at
// once. So only timers that cannot have run out share the stream; any other is renewed on a stream of its own. Who comes while a
// renewal of the same timer waits to be sent shares it; and one is sent when the last is answered, or never will be. So
// however long the coordinator is silent, and however often its clients ask, each timer is renewed once when it is back.
type renewer struct {
	lease pb.LeaseClient
	life  *syncutil.Stopper
	log   *zap.Logger
	woken chan struct{}

	outage syncutil.Outage // of the shared stream

	mu      sync.Mutex
	running bool
	queue   []*renewal          // to be sent; none of a timer that is out
	waiting map[int64]*renewal  // to be sent, in the queue or when an earlier one of the same timer is answered
	out     map[int64]struct{}  // timers with a renewal that is to be answered
	sent    []*renewal          // to be answered on the shared stream
	alone   int                 // how many are renewed on streams of their own
	runs    map[int64]time.Time // timers that run until then, at least
}

type renewal struct {
	grant int64
	at    time.Time // when it was sent on the shared stream
	who   []waiter
}

const (
	// renewTimeout is how long the coordinator may take for an answer before the stream is taken for dead.
	renewTimeout = 5 * time.Second
	// aloneAtOnce bounds the streams for single timers.
	aloneAtOnce = 1024
)

func newRenewer(life *syncutil.Stopper, cfg Config) *renewer {
	return &renewer{
		lease: cfg.Lease, life: life, log: cfg.Logger, woken: make(chan struct{}, 1),
		waiting: map[int64]*renewal{}, out: map[int64]struct{}{}, runs: map[int64]time.Time{},
	}
}

// add renews a timer; done must be fast, and may not be called when ctx has ended. Its error is a refusal of the coordinator.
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

// answeredLocked lets the next renewal of a timer be sent.
func (rn *renewer) answeredLocked(g int64) {
	delete(rn.out, g)
	if r := rn.waiting[g]; r != nil {
		rn.queue = append(rn.queue, r)
		syncutil.Wake(rn.woken)
	}
}

// joinLocked adds those to a renewal that is about to be sent again who wait for the next one: they came before it, too.
func (rn *renewer) joinLocked(r *renewal) {
	if next := rn.waiting[r.grant]; next != nil {
		r.who = join(r.who, next.who...)
		delete(rn.waiting, r.grant)
	}
}

// once renews a timer and returns its TTL, 0 if there is none.
func (rn *renewer) once(ctx context.Context, g int64) (int64, error) {
	type answer struct {
		ttl int64
		err error
	}
	answered := make(chan answer, 1)
	rn.add(ctx, g, func(ttl int64, err error) { answered <- answer{ttl, err} })
	select {
	case a := <-answered:
		return a.ttl, a.err
	case <-ctx.Done():
		return 0, ctx.Err()
	}
}

// started notes that a timer was started or renewed, at the earliest at a time; with a TTL of 0 that there is none.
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
	rn.runs[g] = at.Add(time.Duration(min(ttl, maxTTL)) * time.Second / 3 * 2) // the rest is for the way
}

// forget drops what is of no use any more.
func (rn *renewer) forget() {
	rn.mu.Lock()
	defer rn.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(rn.runs, func(_ int64, until time.Time) bool { return until.Before(now) })
}

// run serves the queue until the renewer's context ends.
func (rn *renewer) run() {
	var retry syncutil.Backoff
	refusals := 0 // in a row: a stream whose token has run out is refused once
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
			rn.log.Warn("the stream of keep-alives broke off; trying again", zap.Error(err))
		}
		rn.mu.Lock()
		if len(rn.sent) > 0 {
			delete(rn.runs, rn.sent[0].grant) // it may be the one that held up the others
		}
		for _, r := range rn.sent {
			rn.joinLocked(r)
			delete(rn.out, r.grant)
			rn.waiting[r.grant] = r
		}
		rn.queue, rn.sent = append(rn.sent, rn.queue...), nil
		var told []*renewal
		if refusals > 1 {
			told, rn.queue = rn.queue, nil
			for _, r := range told {
				delete(rn.waiting, r.grant)
			}
		}
		rn.mu.Unlock()
		for _, r := range told {
			for _, w := range r.who {
				w.done(0, wire.Name("", err))
			}
		}
		retry.Wait(rn.life.Context())
	}
}

// serve sends and receives on one stream until it fails, and reports whether there was an answer at all.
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
					return // Recv says why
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
			rn.log.Info("keep-alives are answered again")
		}
		for _, w := range r.who {
			w.done(resp.TTL, nil)
		}
	}
}

func errNotAsked(resp *pb.LeaseKeepAliveResponse) error {
	return fmt.Errorf("metaetcd: the coordinator renewed lease %x, which was not asked for", resp.ID)
}

// take waits for renewals to send on the shared stream. Nil: ctx has ended.
func (rn *renewer) take(ctx context.Context, overdue *time.Timer) []*renewal {
	for {
		rn.mu.Lock()
		batch := rn.nextLocked() //nolint:contextcheck // what it starts lives as long as the renewer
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

// nextLocked empties the queue, but for renewals that have to wait for a stream of their own. It returns those for the shared
// stream.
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

// refused reports whether an error of a stream is the coordinator's last word. A server that has lost its leadership says so with the code Unknown.
func refused(err error) bool {
	switch status.Code(err) {
	case codes.Unknown, codes.Internal:
		return false
	}
	return !wire.Passing(err)
}

// renewAlone renews a timer on a stream of its own, until it is answered or refused, or the renewer's context ends.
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
			syncutil.Wake(rn.woken) // another one may have waited for the place
			for _, w := range r.who {
				w.done(ttl, wire.Name("", err))
			}
			return
		}
		rn.log.Debug("a keep-alive has no answer and is sent again", zap.Error(err))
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
	if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: g}); err != nil && !errors.Is(err, io.EOF) { // EOF: Recv says why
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

// answer takes the renewal that has waited longest for its answer. Nil: that is of another timer.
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
