//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/metadata"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/tests/internal/load"
)

// The kinds of requests for leases.
const (
	kindGet = iota
	kindList
	kindEvent
	kindFailedSwap
	kindGrant
	kindProgress
	kinds
)

// random has a fixed seed, so that runs can be compared.
var random = seed.New(1)

var kindNames = [kinds]string{"get", "list", "write to event", "failed swap", "grant and put", "progress"}

const (
	nodes       = 20 // keys that are renewed, read and listed
	nodePrefix  = leasesPrefix + "nodes/"
	eventRate   = 200 // events per second, unless there is a flood
	guardedRate = 300 // guarded writes per second; more than a batch during each hang
	eventSize   = 2 << 10
	leaseTTL    = 600 // seconds; no lease ends during a run
	drainWithin = 10 * time.Second
	// sampleInterval is out of step with the hangs.
	sampleInterval = 730 * time.Millisecond
)

// result is what one side has measured. The rates are per second.
type result struct {
	p99    [kinds]time.Duration
	events float64
	// slowSyncs is the number of times that the disk of the leases member stalled.
	slowSyncs int
	counters
}

// run is the load on one site.
type run struct {
	*errgroup.Group
	from, until      time.Time  // requests that are due in between count
	writers, readers []*process // the processes that send each kind of request
	events           atomic.Int64

	mu       sync.Mutex
	renewals int // that count
	hists    [kinds]load.Hist
	progress map[*process]*progressRequests
}

// progressRequests tracks the progress requests of one process.
type progressRequests struct {
	ctx      context.Context // selects the stream that watches the leases
	revision int64           // highest that the process has got for a lease
	pending  []progressRequest
}

// progressRequest is answered by the first notification that covers revision.
type progressRequest struct {
	due      time.Time
	revision int64
}

// measure starts one side, and measures it under a trouble.
func (o *options) measure(ctx context.Context, t trouble, meta bool) (_ *result, err error) {
	s := &site{}
	defer func() { err = errors.Join(err, s.stop()) }()
	if err := s.start(ctx, o, t, meta); err != nil {
		return nil, err
	}
	// The system would otherwise flush what a build or the last row has left at a
	// time of its choice, and delay the servers' syncs.
	syscall.Sync()
	for n := range nodes {
		if _, err := s.processes[0].leases.Put(ctx, node(n), "0"); err != nil {
			return nil, err
		}
	}
	running, stop := context.WithCancel(ctx)
	defer stop()
	g, running := errgroup.WithContext(running)
	r := &run{Group: g, writers: s.processes, readers: s.processes, progress: map[*process]*progressRequests{}}
	r.from = time.Now().Add(o.warmup)
	r.until = r.from.Add(o.length)
	eventWriters := s.processes
	switch last := o.processes - 1; {
	case t.single:
		r.writers, eventWriters = s.processes[:1], s.processes[:1]
	case t.late:
		r.readers, eventWriters = s.processes[last:], s.processes[:last]
	}
	for _, p := range s.processes {
		r.watch(running, p)
	}
	g.Go(func() error { return s.afflict(running, t) })
	r.writeEvents(running, t, eventWriters)
	var requests sync.WaitGroup
	r.request(running, &requests, o.rate)
	if t.guarded {
		r.writeGuarded(running, &requests, s.processes[0])
	}

	sleep(running, time.Until(r.from))
	before, errBefore := s.counters()
	held, samples := 0.0, 0.0
	after, errAfter := before, error(nil)
	for errAfter == nil && time.Now().Before(r.until) && sleep(running, min(sampleInterval, time.Until(r.until))) {
		after, errAfter = s.counters()
		held, samples = held+after.held, samples+1
	}
	overdue := time.AfterFunc(drainWithin, stop)
	requests.Wait()
	for !r.drained(running) && sleep(running, 10*time.Millisecond) {
	}
	if !overdue.Stop() {
		err = errors.New("requests, events or notifications are still missing")
	}
	stop()
	if err := errors.Join(err, g.Wait(), ctx.Err(), errBefore, errAfter); err != nil {
		return nil, err
	}
	seconds := o.length.Seconds()
	res := &result{events: float64(r.events.Load()) / seconds}
	res.fences, res.rejected = (after.fences-before.fences)/seconds, (after.rejected-before.rejected)/seconds
	res.held = held / samples
	if res.slowSyncs, err = s.leases.SlowSyncs(); err != nil {
		return nil, err
	}
	for k := range kinds {
		if r.hists[k].Count() == 0 {
			return nil, fmt.Errorf("no %s was completed", kindNames[k])
		}
		res.p99[k] = r.hists[k].Quantile(0.99)
	}
	return res, nil
}

// drained reports whether all events and progress notifications have arrived. It
// repeats progress requests, because etcd ignores some.
func (r *run) drained(ctx context.Context) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	done := r.hists[kindEvent].Count() == r.renewals*len(r.readers)
	for p, requests := range r.progress {
		if len(requests.pending) > 0 {
			done = false
			r.spawn(ctx, func() error { return p.leases.RequestProgress(requests.ctx) })
		}
	}
	return done
}

// saw records a revision that later progress notifications must cover.
func (r *run) saw(p *process, revision int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.progress[p].revision = max(r.progress[p].revision, revision)
}

func node(n int) string { return nodePrefix + strconv.Itoa(n%nodes) }

func (r *run) counts(t time.Time) bool { return t.After(r.from) && t.Before(r.until) }

// record records that a request which was due at a time is complete.
func (r *run) record(kind int, due time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.recordLocked(kind, due)
}

func (r *run) recordLocked(kind int, due time.Time) {
	if r.counts(due) {
		r.hists[kind].Add(time.Since(due))
	}
}

// spawn runs f, whose error ends the run unless ctx has ended.
func (r *run) spawn(ctx context.Context, f func() error) {
	r.Go(func() error {
		if err := f(); ctx.Err() == nil {
			return err
		}
		return nil
	})
}

// watch watches events and leases, on a stream each, as an API server does.
func (r *run) watch(ctx context.Context, p *process) {
	leasesCtx := metadata.AppendToOutgoingContext(ctx, "resource", "leases")
	requests := &progressRequests{ctx: leasesCtx}
	r.progress[p] = requests
	events := p.events.Watch(ctx, eventsPrefix, clientv3.WithPrefix(), clientv3.WithPrevKV())
	leases := p.leases.Watch(leasesCtx, nodePrefix, clientv3.WithPrefix(), clientv3.WithPrevKV())
	r.spawn(ctx, func() error {
		for resp := range events {
			if err := resp.Err(); err != nil {
				return err
			}
		}
		return errors.New("the watch of the events has ended")
	})
	measured := slices.Contains(r.readers, p)
	r.spawn(ctx, func() error {
		for resp := range leases {
			if err := resp.Err(); err != nil {
				return err
			}
			if resp.IsProgressNotify() {
				r.progressed(requests, resp.Header.Revision)
			}
			for _, ev := range resp.Events {
				if due, err := strconv.ParseInt(string(ev.Kv.Value), 10, 64); err == nil && measured {
					r.record(kindEvent, time.Unix(0, due))
				}
			}
		}
		return errors.New("the watch of the leases has ended")
	})
}

func (r *run) progressed(requests *progressRequests, revision int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for len(requests.pending) > 0 && requests.pending[0].revision <= revision {
		r.recordLocked(kindProgress, requests.pending[0].due)
		requests.pending = requests.pending[1:]
	}
}

// schedule calls f at random times with the given mean rate, until the
// measurement ends. It does not wait for a call before it starts the next.
func (r *run) schedule(ctx context.Context, wg *sync.WaitGroup, rate int, f func(n int, due time.Time) error) {
	wg.Go(func() {
		for n, due := 0, time.Now(); due.Before(r.until) && sleep(ctx, time.Until(due)); n++ {
			at := due
			wg.Add(1)
			r.spawn(ctx, func() error {
				defer wg.Done()
				return f(n, at)
			})
			due = due.Add(time.Duration(random.Int64N(int64(2*time.Second) / int64(rate))))
		}
	})
}

// writeEvents starts the writers of events.
func (r *run) writeEvents(ctx context.Context, t trouble, processes []*process) {
	value := strings.Repeat("e", eventSize)
	put := func(writer int) error {
		_, err := processes[writer%len(processes)].events.Put(ctx, eventsPrefix+strconv.Itoa(writer), value)
		if r.counts(time.Now()) {
			r.events.Add(1)
		}
		return err
	}
	if !t.flood {
		r.Go(func() error {
			var puts sync.WaitGroup
			r.schedule(ctx, &puts, eventRate, func(n int, _ time.Time) error { return put(n % floodWriters) })
			puts.Wait()
			return nil
		})
		return
	}
	for writer := range floodWriters {
		r.spawn(ctx, func() (err error) {
			for err == nil {
				err = put(writer)
			}
			return err
		})
	}
}

// writeGuarded starts writes to the leases member that compare a key of the events
// member. They wait for the trouble, so they are not timed, but must delay nothing else.
func (r *run) writeGuarded(ctx context.Context, wg *sync.WaitGroup, p *process) {
	guard := clientv3.Compare(clientv3.CreateRevision(eventsPrefix+"paused"), "=", 0)
	r.schedule(ctx, wg, guardedRate, func(n int, _ time.Time) error {
		_, err := p.leases.Txn(ctx).If(guard).Then(clientv3.OpPut(leasesPrefix+"guarded/"+strconv.Itoa(n), "")).Commit()
		return err
	})
}

// request starts the requests for leases.
func (r *run) request(ctx context.Context, wg *sync.WaitGroup, rate int) {
	timed := func(kind int, from []*process, send func(p *process, n int) error) {
		r.schedule(ctx, wg, rate, func(n int, due time.Time) error {
			p := from[n%len(from)]
			if slices.Contains(r.readers, p) {
				defer r.record(kind, due)
			}
			return send(p, n)
		})
	}
	timed(kindGet, r.readers, func(p *process, n int) error {
		resp, err := p.leases.Get(ctx, node(n))
		if err == nil {
			r.saw(p, resp.Header.Revision)
		}
		return err
	})
	timed(kindList, r.readers, func(p *process, _ int) error {
		_, err := p.leases.Get(ctx, nodePrefix, clientv3.WithPrefix())
		return err
	})
	timed(kindFailedSwap, r.writers, func(p *process, n int) error {
		key := node(n)
		_, err := p.leases.Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision(key), "=", 1)).
			Then(clientv3.OpPut(key, "")).
			Else(clientv3.OpGet(key)).
			Commit()
		return err
	})
	timed(kindGrant, r.writers, func(p *process, n int) error {
		lease, err := p.leases.Grant(ctx, leaseTTL)
		if err == nil {
			_, err = p.leases.Put(ctx, leasesPrefix+"held/"+strconv.Itoa(n), "", clientv3.WithLease(lease.ID))
		}
		return err
	})
	r.schedule(ctx, wg, rate, func(n int, due time.Time) error {
		p := r.writers[n%len(r.writers)]
		resp, err := p.leases.Put(ctx, node(n), strconv.FormatInt(due.UnixNano(), 10))
		if err != nil {
			return err
		}
		r.saw(p, resp.Header.Revision)
		r.mu.Lock()
		defer r.mu.Unlock()
		if r.counts(time.Unix(0, due.UnixNano())) { // as the watchers will see it
			r.renewals++
		}
		return nil
	})
	r.schedule(ctx, wg, rate, func(n int, due time.Time) error {
		p := r.readers[n%len(r.readers)]
		requests := r.progress[p]
		r.mu.Lock()
		requests.pending = append(requests.pending, progressRequest{due, requests.revision})
		r.mu.Unlock()
		return p.leases.RequestProgress(requests.ctx)
	})
}
