package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	prefix     = "/keys/"
	valueBytes = 2 << 10
	pageKeys   = 500
	processes  = 2
	writers    = 128
	burst      = 4 * time.Second
)

// random has a fixed seed, so that runs can be compared.
var random = seed.New(1)

var value = strings.Repeat("v", valueBytes)

func key(i int) string { return fmt.Sprintf("%s%09d", prefix, i) }

// callers are the processes that use the meta cluster during the moves.
type callers struct {
	keys  int
	sides []*rig.Side

	stop    context.CancelFunc
	workers errgroup.Group

	mu     sync.Mutex
	steady steady
}

// steady is what the steady load has seen.
type steady struct {
	puts    int
	longest time.Duration
}

// openCallers opens the processes and writes every key.
func openCallers(ctx context.Context, target rig.Target, keys int) (*callers, error) {
	c := &callers{keys: keys, stop: func() {}}
	for range processes {
		side, err := target.Open(ctx)
		if err != nil {
			return nil, errors.Join(err, c.close())
		}
		c.sides = append(c.sides, side)
	}
	err := load.Each(ctx, 4*writers, keys, func(ctx context.Context, i int) error {
		_, err := c.sides[0].Put(ctx, key(i), value)
		return err
	})
	if err != nil {
		return nil, errors.Join(err, c.close())
	}
	return c, nil
}

// grant grants leases that outlast the benchmark.
func (c *callers) grant(ctx context.Context, leases int) error {
	return load.Each(ctx, 4*writers, leases, func(ctx context.Context, _ int) error {
		_, err := c.sides[0].Grant(ctx, 24*60*60)
		return err
	})
}

// close returns the first error of the steady load, among others.
func (c *callers) close() error {
	c.stop()
	errs := []error{c.workers.Wait()}
	for _, side := range c.sides {
		errs = append(errs, side.Close())
	}
	return errors.Join(errs...)
}

func (c *callers) put(ctx context.Context, writer int) error {
	_, err := c.sides[writer%processes].Put(ctx, key(random.IntN(c.keys)), value)
	return err
}

// startSteady spreads so many puts per second over the writers.
func (c *callers) startSteady(ctx context.Context, perSecond int) {
	ctx, c.stop = context.WithCancel(ctx)
	interval := writers * time.Second / time.Duration(perSecond)
	for writer := range writers {
		c.workers.Go(func() error {
			for next := time.Now().Add(time.Duration(random.Int64N(int64(interval)))); ; next = next.Add(interval) {
				select {
				case <-time.After(time.Until(next)):
				case <-ctx.Done():
					return nil
				}
				began := time.Now()
				if err := c.put(ctx, writer); err != nil && ctx.Err() == nil {
					return err
				}
				took := time.Since(began)
				c.mu.Lock()
				c.steady = steady{c.steady.puts + 1, max(c.steady.longest, took)}
				c.mu.Unlock()
			}
		})
	}
}

// takeSteady returns what the steady load has seen since the last call.
func (c *callers) takeSteady() (seen steady) {
	c.mu.Lock()
	defer c.mu.Unlock()
	seen, c.steady = c.steady, steady{}
	return seen
}

// saturate returns the puts per second of writers that never pause, together with
// those of the steady load.
func (c *callers) saturate(ctx context.Context) (float64, error) {
	c.takeSteady()
	result, err := load.Run(ctx, writers, burst, c.put)
	if err != nil {
		return 0, err
	}
	return float64(result.Ops+c.takeSteady().puts) / burst.Seconds(), nil
}

// list reads all keys in pages at one revision, and returns the milliseconds.
func (c *callers) list(ctx context.Context) (float64, error) {
	began := time.Now()
	var rev int64
	for done := 0; done < c.keys; done += pageKeys {
		page, err := c.sides[0].Get(ctx, key(done), clientv3.WithRange(clientv3.GetPrefixRangeEnd(prefix)), clientv3.WithLimit(pageKeys), clientv3.WithRev(rev))
		if err != nil {
			return 0, err
		}
		if left := c.keys - done; int(page.Count) != left || len(page.Kvs) != min(left, pageKeys) {
			return 0, fmt.Errorf("a page has %d keys and counts %d, but %d are left", len(page.Kvs), page.Count, left)
		}
		if rev == 0 {
			rev = page.Header.Revision
		}
	}
	return float64(time.Since(began).Milliseconds()), nil
}
