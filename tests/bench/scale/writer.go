//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	prefix        = "/bench/"
	valueSize     = 2 << 10
	keysPerWriter = 4

	// The reads of a mixed load. A list has the keys of ten writers, which are
	// spread over all members.
	getPercent    = 45
	listPercent   = 5
	listedWriters = 10
)

// measure behaves like an API server: it watches every key, with previous
// values, and updates its own keys by compare-and-swap.
func (a assignment) measure(ctx context.Context, side *rig.Side, w Window) (_ Report, err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	stopProfile, err := load.ProfileCPU(a.Profile)
	if err != nil {
		return Report{}, err
	}
	defer func() { err = errors.Join(err, stopProfile()) }()

	var events atomic.Int64
	watch := side.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithPrevKV())
	go func() {
		for resp := range watch {
			if err := resp.Err(); err != nil {
				cancel(fmt.Errorf("watch: %w", err))
			}
			if w.contains(time.Now()) {
				events.Add(int64(len(resp.Events)))
			}
		}
	}()

	var guard []clientv3.Cmp
	if a.Guarded {
		key := fmt.Sprint("/leaders/", a.Process)
		elected, err := side.Put(ctx, key, "")
		if err != nil {
			return Report{}, err
		}
		guard = []clientv3.Cmp{clientv3.Compare(clientv3.CreateRevision(key), "=", elected.Header.Revision)}
	}

	writers := a.newWriters(side, guard)
	err = saturate(ctx, writers, w)
	if err := errors.Join(context.Cause(ctx), err); err != nil {
		return Report{}, err
	}
	r := Report{Events: events.Load()}
	var all load.Hist
	for _, wr := range writers {
		all.Merge(&wr.latencies)
		r.Requests += wr.requests
		r.Updates += wr.updates
	}
	if all.Count() == 0 {
		return Report{}, errors.New("no request ended in the measured time")
	}
	r.P50, r.P99 = all.Quantile(0.5), all.Quantile(0.99)
	return r, nil
}

// saturate runs all writers from now until the last request that overlaps the window
// has ended. Less load on either side of it would drain the queues, and speed up
// requests that count.
func saturate(ctx context.Context, writers []*writer, w Window) error {
	g, ctx := errgroup.WithContext(ctx)
	var measuring atomic.Int64
	measuring.Store(int64(len(writers)))
	for _, wr := range writers {
		g.Go(func() (err error) {
			for err == nil && time.Now().Before(w.until()) {
				err = wr.step(ctx, w)
			}
			measuring.Add(-1)
			for err == nil && measuring.Load() > 0 {
				err = wr.step(ctx, w)
			}
			return err
		})
	}
	return g.Wait()
}

// writer sends one request after the other.
type writer struct {
	kv     clientv3.KV
	guard  []clientv3.Cmp // further compares of each update
	mixed  bool
	random *rand.Rand
	value  string
	listed string // the prefix that it shares with the other writers of its list
	own    string // the prefix of its keys

	revisions [keysPerWriter]int64 // of each key's last update
	last      int                  // the key of the last update

	latencies         load.Hist // of the requests that have ended in the window
	requests, updates float64   // by their shares of the window
}

func (a assignment) newWriters(kv clientv3.KV, guard []clientv3.Cmp) []*writer {
	value := load.Value(valueSize)
	writers := make([]*writer, a.Writers)
	for i := range writers {
		listed := fmt.Sprintf("%s%d/%03d/", prefix, a.Process, i/listedWriters)
		writers[i] = &writer{
			kv: kv, guard: guard, mixed: a.Mixed, random: seed.New(uint64(a.Process*a.Writers + i)), value: value,
			listed: listed, own: fmt.Sprintf("%s%d/", listed, i%listedWriters),
		}
	}
	return writers
}

// step sends the next request, and counts it.
func (wr *writer) step(ctx context.Context, w Window) (err error) {
	begin := time.Now()
	var updates float64
	switch draw := wr.random.IntN(100); {
	case wr.mixed && draw < listPercent:
		_, err = wr.kv.Get(ctx, wr.listed, clientv3.WithPrefix())
	case wr.mixed && draw < listPercent+getPercent:
		_, err = wr.kv.Get(ctx, wr.lastKey())
	default:
		err = wr.update(ctx)
		updates = 1
	}
	end := time.Now()
	if w.contains(end) {
		wr.latencies.Add(end.Sub(begin))
	}
	share := w.share(begin, end)
	wr.requests += share
	wr.updates += share * updates
	return err
}

func (wr *writer) lastKey() string { return wr.own + strconv.Itoa(wr.last) }

// update replaces the next key, if that is still at the revision of its last
// update.
func (wr *writer) update(ctx context.Context) error {
	wr.last = (wr.last + 1) % keysPerWriter
	key := wr.lastKey()
	unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", wr.revisions[wr.last])
	resp, err := wr.kv.Txn(ctx).
		If(append([]clientv3.Cmp{unchanged}, wr.guard...)...).
		Then(clientv3.OpPut(key, wr.value)).
		Commit()
	if err != nil {
		return err
	}
	if !resp.Succeeded {
		return fmt.Errorf("%s has changed, but has only one writer", key)
	}
	wr.revisions[wr.last] = resp.Header.Revision
	return nil
}
