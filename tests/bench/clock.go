package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// clockTest allocates stamps that are not used.
type clockTest struct {
	name    string
	clocks  int // each stands for a process, and has one allocation in flight
	callers int
	stamps  int64 // that each call takes
}

var clockTests = []clockTest{
	{"clock, 4,000 callers taking one stamp", 1, 4_000, 1},
	{"clock, 64 callers taking 60 stamps", 1, 64, 60},
	// Three digits of the clock change, as in an average allocation below 64.
	{"busy coordinator, 3 processes", 3, 3, 21},
	{"busy coordinator, 10 processes", 10, 10, 21},
}

// clockRound is what one round of a clockTest measured.
type clockRound struct {
	stamps, allocations float64 // per second
	// cost is the coordinator's processor time per allocation, in nanoseconds. It is
	// 0 if the system does not report it.
	cost float64
}

// runClock prints the rate and the cost of allocations in isolation.
func runClock(ctx context.Context, o *options, out *table) error {
	for _, t := range clockTests {
		if o.Sides == plain.String() || !o.Run.MatchString(t.name) {
			continue
		}
		rounds, err := o.measureClock(ctx, t)
		if err != nil {
			return fmt.Errorf("%s: %w", t.name, err)
		}
		out.clockRow(t.name, rounds)
	}
	return nil
}

// measureClock runs the rounds, after one to warm up, against a new coordinator in
// a process of its own. It opens a meta cluster first, which creates the clock.
func (o *options) measureClock(ctx context.Context, t clockTest) (rounds []clockRound, err error) {
	layout := o.Layout
	layout.Start = rig.Process
	cluster, side, err := o.open(ctx, meta, layout)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	first, err := side.Get(ctx, key(0))
	if err := errors.Join(err, side.Close()); err != nil {
		return nil, err
	}
	var allocations atomic.Int64
	cfg := clock.Config{ClusterID: first.Header.ClusterId, SingleServer: true}
	cfg.Hooks.Allocated = func(int64, time.Duration) { allocations.Add(1) }
	clocks := make([]*clock.Clock, t.clocks)
	for i := range clocks {
		var stop func()
		if clocks[i], stop, err = openClock(ctx, cluster.Coordinator, cfg); err != nil {
			return nil, err
		}
		defer stop()
	}
	for range o.Rounds + 1 {
		allocations.Store(0)
		before, _ := load.ProcessTime(cluster.Lessor().PID) // 0 if unknown
		r, err := load.Run(ctx, t.callers, o.Duration, func(ctx context.Context, caller int) error {
			_, _, err := clocks[caller%t.clocks].Take(ctx, t.stamps)
			return err
		})
		if err != nil {
			return nil, err
		}
		after, _ := load.ProcessTime(cluster.Lessor().PID)
		n := float64(allocations.Load())
		rounds = append(rounds, clockRound{r.Rate() * float64(t.stamps), n / r.Elapsed.Seconds(), float64(after-before) / n})
	}
	return rounds[1:], nil
}

// openClock opens a clock that has its own connection to the coordinator.
func openClock(ctx context.Context, endpoint string, cfg clock.Config) (_ *clock.Clock, stop func(), err error) {
	cli, err := rig.Dial(ctx, endpoint)
	if err != nil {
		return nil, nil, err
	}
	status, err := cli.Status(ctx, endpoint)
	if err != nil {
		return nil, nil, errors.Join(err, cli.Close())
	}
	cfg.Coordinator, cfg.CoordinatorID = clientv3.RetryKVClient(cli), status.Header.ClusterId
	c := clock.New(cfg) //nolint:contextcheck // the clock outlives the call
	stop = func() {
		c.Close()
		_ = cli.Close() // the measurement is over
	}
	if err := c.Open(ctx); err != nil {
		stop()
		return nil, nil, err
	}
	return c, stop, nil
}
