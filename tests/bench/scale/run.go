//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// curve is the result of a series.
type curve struct {
	name       string
	limitsCPUs bool // otherwise the series limits the disks
	points     []point
}

type point struct {
	members int
	ratio   float64 // the rate, as a multiple of one etcd's
	reads   float64 // the worst median of gets, lists and events, as a multiple of etcd's
}

// measure runs the series. The plain etcd runs first and last, and its rate is
// the mean of both runs. A steady series is long enough to run it only first.
func (o *options) measure(ctx context.Context) (curve, error) {
	l, err := o.newLimit()
	if err != nil {
		return curve{}, err
	}
	o.printTitle(l)
	sizes := slices.Concat([]int{0}, o.members)
	if !o.steady {
		sizes = append(sizes, 0)
	}
	var results []*result
	for _, members := range sizes {
		r, err := o.run(ctx, l, members)
		if err != nil {
			return curve{}, fmt.Errorf("%s: %w", sizeName(members), err)
		}
		o.printRow(r)
		results = append(results, r)
	}
	printWarning(results)

	first, last := results[0], results[len(results)-1]
	if o.steady {
		last = first
	}
	plain := (first.rate() + last.rate()) / 2
	c := curve{name: o.name, limitsCPUs: o.cores > 0}
	for _, r := range results[1 : 1+len(o.members)] {
		reads := max(r.total.readsOver(first.total), r.total.readsOver(last.total))
		c.points = append(c.points, point{r.members, r.rate() / plain, reads})
	}
	return c, nil
}

// result is what one run has measured.
type result struct {
	members   int           // 0: a plain etcd
	disks     int           // that are throttled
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
	written                       writes
}

func (u usage) since(before usage) usage {
	return usage{
		coordinator: u.coordinator - before.coordinator,
		etcds:       u.etcds - before.etcds,
		processes:   u.processes - before.processes,
		written:     writes{u.written.bytes - before.written.bytes, u.written.operations - before.written.operations},
	}
}

// run is a measurement in progress.
type run struct {
	result
	limit    limit
	cluster  *rig.Cluster
	children []*rig.Child // the processes, unless they are sides
	sides    []*rig.Side
}

// run measures a plain etcd, if members is 0, or a meta cluster.
func (o *options) run(ctx context.Context, l limit, members int) (_ *result, err error) {
	defer func() { err = errors.Join(err, l.Remove()) }()
	r := &run{members: members, disks: max(members, 1), elapsed: o.duration, limit: l}
	if members == 0 {
		r.cluster, err = o.layout.Plain()
	} else {
		r.cluster, err = o.layout.Meta(members)
	}
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, r.stop()) }()
	if o.Aged {
		if err := r.age(ctx, o); err != nil {
			return nil, err
		}
	}
	if err := l.impose(); err != nil {
		return nil, err
	}
	processes, err := r.connect(ctx, o)
	if err != nil {
		return nil, err
	}
	if r.total, err = o.load(ctx, processes, r.observer(r.usage)); err != nil {
		return nil, err
	}
	if r.total.Updates == 0 {
		return nil, errors.New("no update ended in time")
	}
	return &r.result, nil
}

func (r *run) age(ctx context.Context, o *options) error {
	side, err := r.cluster.Open(ctx)
	if err != nil {
		return err
	}
	return errors.Join(o.age(ctx, side, r.members), side.Close())
}

// age ages a database with the keys of all writers.
func (o *options) age(ctx context.Context, kv clientv3.KV, members int) error {
	var keys []string
	for process := range o.processes {
		a := o.assign(process, members)
		for writer := range a.Writers {
			keys = append(keys, a.keysOf(writer)...)
		}
	}
	return load.Age(ctx, kv, keys, valueSize)
}

// assign returns the work of a process, without its target.
func (o *options) assign(process, members int) assignment {
	a := assignment{Workload: o.Workload, Process: process, Writers: o.writersOn(members)}
	a.Keys = max(keysPerWriter, o.keys/(o.processes*a.Writers))
	if process == 0 && o.profiles != "" {
		a.Profile = filepath.Join(o.profiles, fmt.Sprintf("%s, %s.prof", o.name, sizeName(members)))
	}
	return a
}

// connect starts the processes, and waits until all have opened the store.
func (r *run) connect(ctx context.Context, o *options) ([]process, error) {
	began := time.Now()
	processes := make([]process, o.processes)
	r.children = make([]*rig.Child, o.processes)
	r.sides = make([]*rig.Side, o.processes)
	var g errgroup.Group
	for i := range processes {
		a := o.assign(i, r.members)
		a.Target = r.cluster.Target
		a.Target.DefaultWindows = o.defaultWindows
		g.Go(func() (err error) {
			if !o.oneProgram {
				r.children[i], err = rig.Spawn(roleProcess, a)
				child := r.children[i]
				processes[i] = func(ctx context.Context, w Window) (Report, error) { return rig.Call[Report](ctx, child, w) }
				return err
			}
			if r.sides[i], err = a.Target.Open(ctx); err != nil {
				return err
			}
			processes[i], err = a.prepare(ctx, r.sides[i])
			return err
		})
	}
	err := g.Wait()
	r.connected = time.Since(began)
	r.children = slices.DeleteFunc(r.children, func(c *rig.Child) bool { return c == nil })
	r.sides = slices.DeleteFunc(r.sides, func(s *rig.Side) bool { return s == nil })
	return processes, err
}

// load runs the processes and observe, all with the same window.
func (o *options) load(ctx context.Context, processes []process, observe func(context.Context, Window) error) (Report, error) {
	w := Window{From: time.Now().Add(o.warmup), Duration: o.duration}
	reports := make([]Report, len(processes))
	g, ctx := errgroup.WithContext(ctx)
	for i, measure := range processes {
		g.Go(func() (err error) {
			reports[i], err = measure(ctx, w)
			return err
		})
	}
	g.Go(func() error { return observe(ctx, w) })
	err := g.Wait()
	return sum(reports), err
}

// observer returns a function that records the use of disks and processors during a window.
func (r *result) observer(soFar func() (usage, error)) func(context.Context, Window) error {
	return func(ctx context.Context, w Window) error {
		if err := syncutil.Pause(ctx, time.Until(w.From)); err != nil {
			return err
		}
		before, err := soFar()
		if err != nil {
			return err
		}
		machine := load.StartCPU()
		if err := syncutil.Pause(ctx, time.Until(w.until())); err != nil {
			return err
		}
		after, err := soFar()
		r.busy = machine.Busy()
		r.used = after.since(before)
		return err
	}
}

// usage returns what has been used so far.
func (r *run) usage() (u usage, err error) {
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
	if len(r.sides) > 0 {
		u.processes = timeOf(0)
	}
	u.written, err = r.limit.written()
	return u, errors.Join(append(errs, err)...)
}

// stop ends the processes and the etcds.
func (r *run) stop() error {
	errs := []error{r.limit.Lift()}
	for _, c := range r.children {
		errs = append(errs, c.Stop())
	}
	for _, side := range r.sides {
		errs = append(errs, side.Close())
	}
	return errors.Join(append(errs, r.cluster.Stop())...)
}
