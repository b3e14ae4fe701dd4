//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// curve is the result of a series.
type curve struct {
	name   string
	points []point
}

type point struct {
	members int
	ratio   float64 // the rate, as a multiple of one etcd's
}

// measure runs the series. The plain etcd runs first and last, and its rate is
// the mean of both runs.
func (o *options) measure(ctx context.Context) (curve, error) {
	l, err := o.newLimit()
	if err != nil {
		return curve{}, err
	}
	o.printTitle(l)
	var results []*result
	for _, members := range slices.Concat([]int{0}, o.members, []int{0}) {
		r, err := o.run(ctx, l, members)
		if err != nil {
			return curve{}, fmt.Errorf("%s: %w", sizeName(members), err)
		}
		o.printRow(r)
		results = append(results, r)
	}
	printWarning(results)

	last := len(results) - 1
	plain := (results[0].rate() + results[last].rate()) / 2
	c := curve{name: o.name}
	for _, r := range results[1:last] {
		c.points = append(c.points, point{r.members, r.rate() / plain})
	}
	return c, nil
}

// result is what one run has measured.
type result struct {
	members   int           // 0: a plain etcd
	connected time.Duration // until all processes had connected
	elapsed   time.Duration // the measured time
	total     Report        // sums over the processes, and the worst latencies
	used      usage         // in the measured time
	busy      float64       // processors of the machine, on average
}

func (r *result) rate() float64 { return r.total.Requests / r.elapsed.Seconds() }

// usage is what the parts of a run have consumed.
type usage struct {
	coordinator, etcds, processes time.Duration // processor times; etcds are the members, or the plain etcd
	written                       int64         // bytes
}

func (u usage) since(before usage) usage {
	return usage{
		coordinator: u.coordinator - before.coordinator,
		etcds:       u.etcds - before.etcds,
		processes:   u.processes - before.processes,
		written:     u.written - before.written,
	}
}

// run is a measurement in progress.
type run struct {
	result
	limit    limit
	cluster  *rig.Cluster
	children []*rig.Child
}

// run measures a plain etcd, if members is 0, or a meta cluster.
func (o *options) run(ctx context.Context, l limit, members int) (_ *result, err error) {
	defer func() { err = errors.Join(err, l.Remove()) }()
	r := &run{result: result{members: members, elapsed: o.duration}, limit: l}
	if members == 0 {
		r.cluster, err = o.layout.Plain()
	} else {
		r.cluster, err = o.layout.Meta(members)
	}
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, r.stop()) }()
	if err := l.impose(); err != nil {
		return nil, err
	}
	if err := r.connect(o); err != nil {
		return nil, err
	}
	if err := r.load(ctx, Window{From: time.Now().Add(o.warmup), Duration: o.duration}); err != nil {
		return nil, err
	}
	if r.total.Updates == 0 {
		return nil, errors.New("no update ended in time")
	}
	return &r.result, nil
}

// connect starts the processes, and waits until all have opened the store.
func (r *run) connect(o *options) error {
	began := time.Now()
	r.children = make([]*rig.Child, o.processes)
	var g errgroup.Group
	for i := range r.children {
		a := assignment{Target: r.cluster.Target, Process: i, Writers: o.writersOn(r.members), Mixed: o.mixed, Guarded: o.guarded}
		if i == 0 && o.profiles != "" {
			a.Profile = filepath.Join(o.profiles, fmt.Sprintf("%s, %s.prof", o.name, sizeName(r.members)))
		}
		g.Go(func() (err error) {
			r.children[i], err = rig.Spawn(roleProcess, a)
			return err
		})
	}
	err := g.Wait()
	r.connected = time.Since(began)
	return err
}

// load lets the processes write, and measures them during the window.
func (r *run) load(ctx context.Context, w Window) error {
	reports := make([]Report, len(r.children))
	g, ctx := errgroup.WithContext(ctx)
	for i, c := range r.children {
		g.Go(func() (err error) {
			reports[i], err = rig.Call[Report](ctx, c, w)
			return err
		})
	}
	g.Go(func() error { return r.observe(ctx, w) })
	if err := g.Wait(); err != nil {
		return err
	}
	r.total = sum(reports)
	return nil
}

// observe records the use of disks and processors during the window.
func (r *run) observe(ctx context.Context, w Window) error {
	before, err := r.usageAt(ctx, w.From)
	if err != nil {
		return err
	}
	machine := load.StartCPU()
	after, err := r.usageAt(ctx, w.until())
	r.busy = machine.Busy()
	r.used = after.since(before)
	return err
}

// usageAt waits until the given time, and returns what has been used so far.
func (r *run) usageAt(ctx context.Context, at time.Time) (u usage, err error) {
	select {
	case <-time.After(time.Until(at)):
	case <-ctx.Done():
		return u, ctx.Err()
	}
	var errs []error
	timeOf := func(pid int) time.Duration {
		d, err := load.ProcessTime(pid)
		errs = append(errs, err)
		return d
	}
	if r.members == 0 {
		u.etcds = timeOf(r.cluster.Lessor().PID)
	} else {
		u.coordinator = timeOf(r.cluster.Lessor().PID)
	}
	for i := range r.members {
		u.etcds += timeOf(r.cluster.Member(i).PID)
	}
	for _, c := range r.children {
		u.processes += timeOf(c.PID())
	}
	u.written, err = r.limit.written()
	return u, errors.Join(append(errs, err)...)
}

// stop ends the processes and the etcds.
func (r *run) stop() error {
	errs := []error{r.limit.Lift()}
	for _, c := range r.children {
		if c != nil { // nil if it has failed to start
			errs = append(errs, c.Stop())
		}
	}
	return errors.Join(append(errs, r.cluster.Stop())...)
}
