//go:build linux

package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"sync/atomic"
	"text/tabwriter"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	// The members are so slow that a small machine can offer ten times their capacity.
	slowCommit = 50 * time.Millisecond
	slowTxnOps = 32
	deadline   = time.Second

	overloadFactor = 10
	// recovery is the time from the last request of the overload to the next measurement.
	recovery = 2 * time.Second
)

// calmLoads keep the member busy, and stay well within the deadline.
var calmLoads = []load{
	{name: "goodput, one key", callers: 4, call: withDeadline(deadline, putOneKey)},
	{name: "goodput, many keys", callers: 96, call: withDeadline(deadline, putBelow("/noisy/"))},
}

// goodput has acknowledged puts per second.
type goodput struct{ peak, overloaded, after float64 }

func (o *options) compareGoodput(ctx context.Context) error {
	out := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(out, "\nputs per second\tpeak\toverloaded\t2 s later")
	for _, l := range calmLoads {
		if !o.run.MatchString(l.name) {
			continue
		}
		g, err := o.measureGoodput(ctx, l)
		if err != nil {
			return fmt.Errorf("%s: %w", l.name, err)
		}
		fmt.Fprintf(out, "%s\t%.0f\t%.0f\t%.0f\n", l.name, g.peak, g.overloaded, g.after)
		o.sheet.Add(l.name+": overloaded × peak", g.overloaded/g.peak, floor.AtLeast(0.6))
		o.sheet.Add(l.name+": 2 s later × peak", g.after/g.peak, floor.AtLeast(0.9))
	}
	return out.Flush()
}

func (o *options) measureGoodput(ctx context.Context, calm load) (g goodput, err error) {
	s := &site{options: *o}
	s.commit, s.layout.MaxTxnOps = cmp.Or(o.commit, slowCommit), slowTxnOps
	defer func() { err = errors.Join(err, s.stop()) }()
	if err := s.startServe(ctx); err != nil {
		return g, err
	}
	cli, err := rig.Dial(ctx, s.endpoint)
	if err != nil {
		return g, err
	}
	defer cli.Close()

	var acknowledged atomic.Int64
	put := calm.call
	calm.call = func(ctx context.Context, cli *clientv3.Client, i int) error {
		err := put(ctx, cli, i)
		if err == nil {
			acknowledged.Add(1)
		}
		return err
	}
	rateAfter := func(pause time.Duration) float64 {
		time.Sleep(pause)
		before, begin := acknowledged.Load(), time.Now()
		time.Sleep(o.length)
		return float64(acknowledged.Load()-before) / time.Since(begin).Seconds()
	}
	running, stop := context.WithCancel(ctx)
	defer stop()
	waitForCalm, err := calm.start(running, cli)
	if err != nil {
		return g, err
	}
	g.peak = rateAfter(recovery)

	// The queue is at its longest only after a deadline.
	const buildup = deadline + time.Second
	overloaded := make(chan float64, 1)
	go func() { overloaded <- rateAfter(buildup) }()
	length := buildup + o.length
	waitForOverload := onSchedule(int(overloadFactor*g.peak*length.Seconds()), length, func(i int, _ time.Time) error {
		return unlessOverload(calm.call(ctx, cli, calm.callers+i))
	})
	g.after = rateAfter(recovery)
	g.overloaded = <-overloaded
	stop()
	return g, errors.Join(waitForOverload(), waitForCalm())
}
