//go:build linux

package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
)

// probe is what the quiet client does.
type probe struct {
	name string
	call call
}

const (
	// The rates are per second. At probeRate, the quiet tenant alone would keep two
	// cores busy with its API server and twelve etcd servers.
	probeRate  = 50
	tenantRate = 10

	probeTimeout = 30 * time.Second
	lockTTL      = 3 * time.Second
)

var (
	putProbe  = probe{"put", putBelow("/quiet/")}
	lockProbe = probe{"lock of 3 s", abandonLock}
	listProbe = probe{"list of 200 KiB", func(ctx context.Context, cli *clientv3.Client, _ int) error {
		return errOf(cli.Get(ctx, listKey(0), clientv3.WithRange(listKey(smallKeys))))
	}}
	watchProbe = probe{"new watch", func(ctx context.Context, cli *clientv3.Client, _ int) error {
		return openWatch(ctx, cli, "/quiet/")
	}}
)

// abandonLock puts a key with a lease, and waits until it has expired.
func abandonLock(ctx context.Context, cli *clientv3.Client, i int) error {
	lease, err := cli.Grant(ctx, int64(lockTTL/time.Second))
	if err != nil {
		return err
	}
	key := fmt.Sprint("/quiet/", i)
	put, err := cli.Put(ctx, key, "", clientv3.WithLease(lease.ID))
	if err != nil {
		return err
	}
	deleted, ok := <-cli.Watch(ctx, key, clientv3.WithRev(put.Header.Revision+1))
	if !ok {
		return ctx.Err()
	}
	return deleted.Err()
}

// onSchedule starts n calls at even intervals, however long they take.
func onSchedule(n int, within time.Duration, f func(i int, due time.Time) error) (wait func() error) {
	var calls errgroup.Group
	begin := time.Now()
	for i := range n {
		due := begin.Add(within * time.Duration(i) / time.Duration(n))
		time.Sleep(time.Until(due))
		calls.Go(func() error { return f(i, due) })
	}
	return calls.Wait
}

func (p probe) p99(ctx context.Context, cli *clientv3.Client, length time.Duration, rate float64) (time.Duration, error) {
	return p.percentile(ctx, 99, cli, length, rate)
}

// medianPut measures the quiet client before and after a load.
func medianPut(ctx context.Context, cli *clientv3.Client) (time.Duration, error) {
	return putProbe.percentile(ctx, 50, cli, time.Second, probeRate)
}

// percentile fails if any of the quiet client's requests does.
func (p probe) percentile(ctx context.Context, nth int, cli *clientv3.Client, length time.Duration, rate float64) (time.Duration, error) {
	took := make([]time.Duration, int(length.Seconds()*rate))
	wait := onSchedule(len(took), length, func(i int, due time.Time) error {
		ctx, cancel := context.WithTimeout(ctx, probeTimeout)
		defer cancel()
		err := p.call(ctx, cli, i)
		took[i] = time.Since(due)
		return err
	})
	if err := wait(); err != nil {
		return 0, fmt.Errorf("the quiet client's %s: %w", p.name, err)
	}
	slices.Sort(took)
	return took[(len(took)-1)*nth/100], nil
}
