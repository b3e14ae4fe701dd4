package main

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/topology"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	groups  = 8  // of keys, on the healthy members
	keys    = 20 // per group
	workers = 4  // per kind of request
	// grace is the time after the start of an outage in which a slow request
	// counts as the first stall.
	grace = time.Second
	// outageTimeout limits a request to an unavailable member.
	outageTimeout = 5 * time.Second
)

// phase is a stage of the run, relative to the outage.
type phase = int32

const (
	idle phase = iota
	before
	during
	after
	phases
)

// generator sends requests of several kinds.
type generator struct {
	side    *rig.Side
	healthy []string // key prefixes on the healthy members
	frozen  []string // key prefixes on the members that are frozen
	phase   atomic.Int32
	change  atomic.Int64 // start of the phase, in Unix nanoseconds
	kinds   []*kind
}

// kind is one kind of request.
type kind struct {
	name string
	do   func(ctx context.Context, i int) error

	mu     sync.Mutex
	phases [phases]counts
}

// counts holds the measurements of one phase.
type counts struct {
	hist         load.Hist
	first, later time.Duration // the slowest request that began within grace, and after it
}

// newLoad prepares a measured load on the healthy members, which come first,
// and a background load on the others.
func newLoad(ctx context.Context, side *rig.Side, stay, members int) (*generator, error) {
	g := &generator{side: side}
	r, err := keyspace.NewRing(rig.MemberNames(members), topology.DefaultSlots, keyspace.Policy{Segments: 1})
	if err != nil {
		return nil, err
	}
	for i := 0; len(g.healthy) < groups || len(g.frozen) < groups; i++ {
		group := fmt.Sprintf("group-%d/", i)
		if r.MemberOf([]byte(group)) < stay {
			g.healthy = append(g.healthy, group)
		} else {
			g.frozen = append(g.frozen, group)
		}
	}
	g.healthy, g.frozen = g.healthy[:groups], g.frozen[:groups]
	for _, group := range append(g.healthy, g.frozen...) {
		for i := range keys {
			if _, err := side.Put(ctx, key(group, i), "0"); err != nil {
				return nil, err
			}
		}
	}
	g.kinds = []*kind{
		{name: "put", do: func(ctx context.Context, i int) error {
			_, err := side.Put(ctx, key(g.group(i), i), fmt.Sprint(i))
			return err
		}},
		{name: "get", do: func(ctx context.Context, i int) error {
			_, err := side.Get(ctx, key(g.group(i), i))
			return err
		}},
		{name: "list", do: func(ctx context.Context, i int) error {
			_, err := side.Get(ctx, g.group(i), clientv3.WithPrefix())
			return err
		}},
		{name: "list at its revision", do: func(ctx context.Context, i int) error {
			resp, err := side.Get(ctx, g.group(i), clientv3.WithPrefix(), clientv3.WithLimit(keys/2))
			if err == nil {
				_, err = side.Get(ctx, g.group(i), clientv3.WithPrefix(), clientv3.WithRev(resp.Header.Revision))
			}
			return err
		}},
		{name: "swap", do: func(ctx context.Context, i int) error { return g.swap(ctx, i, 0) }},
		{name: "failed swap", do: func(ctx context.Context, i int) error { return g.swap(ctx, i, 1) }},
	}
	return g, nil
}

func key(group string, i int) string { return fmt.Sprintf("%s%04d", group, i%keys) }

func (g *generator) group(i int) string { return g.healthy[i/keys%len(g.healthy)] }

// swap reads a key and updates it by compare-and-swap. If behind is not zero,
// it compares with an older revision, so the compare fails.
func (g *generator) swap(ctx context.Context, i int, behind int64) error {
	k := key(g.group(i), i) + "/swapped"
	resp, err := g.side.Get(ctx, k, clientv3.WithSerializable())
	if err != nil {
		return err
	}
	rev := int64(0)
	if len(resp.Kvs) > 0 {
		rev = resp.Kvs[0].ModRevision
	}
	_, err = g.side.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(k), "=", rev-behind)).Then(clientv3.OpPut(k, fmt.Sprint(i))).
		Else(clientv3.OpGet(k)).Commit()
	return err
}

// enter begins a phase.
func (g *generator) enter(p phase) {
	g.change.Store(time.Now().UnixNano())
	g.phase.Store(p)
}

// start starts the load and one watcher per group. stop ends them and returns
// their errors.
func (g *generator) start(ctx context.Context) (stop func() error) {
	ctx, cancel := context.WithCancel(ctx)
	var all sync.WaitGroup
	var mu sync.Mutex
	var failed error
	fail := func(err error) {
		if err != nil && ctx.Err() == nil {
			mu.Lock()
			defer mu.Unlock()
			failed = errors.Join(failed, err)
			cancel()
		}
	}
	for _, k := range g.kinds {
		for w := range workers {
			all.Go(func() {
				for i := w * 7; ctx.Err() == nil; i++ {
					begun := time.Now()
					err := k.do(ctx, i)
					fail(err)
					if err == nil {
						g.record(k, begun)
					}
				}
			})
		}
	}
	events := &kind{name: "event"}
	g.kinds = append(g.kinds, events)
	for _, group := range g.healthy {
		all.Go(func() { fail(g.watch(ctx, events, group)) })
	}
	for w := range workers { // background writes to the frozen members
		all.Go(func() {
			for i := w; ctx.Err() == nil; i++ {
				some, cancel := context.WithTimeout(ctx, outageTimeout)
				_, _ = g.side.Put(some, key(g.frozen[i%len(g.frozen)], i), fmt.Sprint(i))
				cancel()
			}
		})
	}
	return func() error {
		cancel()
		all.Wait()
		return failed
	}
}

// record adds a completed request to the current phase.
func (g *generator) record(k *kind, begun time.Time) {
	took, since := time.Since(begun), time.Duration(begun.UnixNano()-g.change.Load())
	p := g.phase.Load()
	if since < 0 { // it began in the previous phase
		since = 0
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	c := &k.phases[p]
	c.hist.Add(took)
	if since < grace {
		c.first = max(c.first, took)
	} else {
		c.later = max(c.later, took)
	}
}

// watch watches a group and measures event latency by repeatedly putting one
// key in it.
func (g *generator) watch(ctx context.Context, k *kind, group string) error {
	own := group + "watched"
	responses := g.side.Watch(ctx, group, clientv3.WithPrefix())
	last := int64(0)
	next := time.Now()
	if _, err := g.side.Put(ctx, own, next.Format(time.RFC3339Nano)); err != nil {
		return err
	}
	for resp := range responses {
		if err := resp.Err(); err != nil {
			return err
		}
		for _, ev := range resp.Events {
			if ev.Kv.ModRevision < last {
				return fmt.Errorf("event at revision %d after %d", ev.Kv.ModRevision, last)
			}
			last = ev.Kv.ModRevision
			if string(ev.Kv.Key) != own {
				continue
			}
			g.record(k, next)
			next = time.Now()
			if _, err := g.side.Put(ctx, own, next.Format(time.RFC3339Nano)); err != nil {
				return err
			}
		}
	}
	return ctx.Err()
}
