//go:build linux

package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/tests/internal/chart"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

// run is one measurement.
type run struct {
	members int              // 0: a plain etcd
	elapsed time.Duration    // the measured time
	total   report           // sums over the processes, and the worst latencies
	cpu     float64          // busy processors, on average
	written map[string]int64 // bytes, by etcd
}

func (r *run) rate() float64 { return float64(r.total.Updates) / r.elapsed.Seconds() }

// run measures a plain etcd, if members is 0, or a meta cluster.
func (o *options) run(ctx context.Context, t *throttle.Disks, members int) (_ *run, err error) {
	defer func() { err = errors.Join(err, t.Remove()) }()
	cluster, err := o.start(members)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, t.Lift(), cluster.Stop()) }()

	r := &run{members: members, elapsed: o.duration}
	from := time.Now().Add(o.warmup)
	reports := make([]report, o.processes)
	g, ctx := errgroup.WithContext(ctx)
	for i := range reports {
		g.Go(func() error {
			a := assignment{Target: cluster.Target, Process: i, Writers: o.writers * max(members, 1), From: from, Duration: o.duration}
			child, err := rig.Spawn(roleWriter, a)
			if err != nil {
				return err
			}
			return errors.Join(json.Unmarshal([]byte(child.Answer), &reports[i]), child.Stop())
		})
	}
	g.Go(func() error { return r.observe(ctx, t, from) })
	if err := g.Wait(); err != nil {
		return nil, err
	}
	for _, p := range reports {
		r.total.Updates += p.Updates
		r.total.Events += p.Events
		r.total.P50, r.total.P99 = max(r.total.P50, p.P50), max(r.total.P99, p.P99)
	}
	if r.total.Updates == 0 {
		return nil, fmt.Errorf("%s: no update ended in time", r.name())
	}
	return r, nil
}

// observe records the use of disks and processors during the measured time.
func (r *run) observe(ctx context.Context, t *throttle.Disks, from time.Time) error {
	writtenAt := func(at time.Time) (map[string]int64, error) {
		select {
		case <-time.After(time.Until(at)):
			return t.Written()
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	before, err := writtenAt(from)
	if err != nil {
		return err
	}
	cpu := load.StartCPU()
	if r.written, err = writtenAt(from.Add(r.elapsed)); err != nil {
		return err
	}
	r.cpu = cpu.Busy()
	for name := range r.written {
		r.written[name] -= before[name]
	}
	return nil
}

func (o *options) start(members int) (*rig.Cluster, error) {
	if members == 0 {
		return o.layout.Plain()
	}
	return o.layout.Meta(members)
}

func (o *options) title(t *throttle.Disks) {
	fmt.Printf("%d processors; each etcd is a process whose writes to device %s are limited to %s\n", runtime.NumCPU(), t.Device, o.limits)
	fmt.Printf("%d processes, each with a watch of all keys and %d writers per disk that compare-and-swap %d-byte values for %s\n\n",
		o.processes, o.writers, valueSize, o.duration)
	fmt.Printf("%-12s %13s %9s %9s %5s  %17s  %16s  %s\n",
		"", "updates per s", "p50", "p99", "cpu", "events per update", "bytes per update", "written per s, by etcd")
}

func (r *run) name() string {
	switch r.members {
	case 0:
		return "plain etcd"
	case 1:
		return "1 member"
	}
	return fmt.Sprintf("%d members", r.members)
}

func (r *run) print() {
	var total int64
	var each []string
	for _, name := range slices.Sorted(maps.Keys(r.written)) {
		total += r.written[name]
		each = append(each, mega(int64(float64(r.written[name])/r.elapsed.Seconds())))
	}
	updates := float64(r.total.Updates)
	fmt.Printf("%-12s %13.0f %9s %9s %5.1f  %17.2f  %16.0f  %s\n", r.name(), r.rate(),
		r.total.P50.Round(time.Millisecond), r.total.P99.Round(time.Millisecond),
		r.cpu, float64(r.total.Events)/updates, float64(total)/updates, strings.Join(each, " "))
}

func mega(bytes int64) string { return fmt.Sprintf("%.2f MB", float64(bytes)/1e6) }

// plainRate is the mean of the plain runs.
func plainRate(runs []*run) (rate float64) {
	var plains int
	for _, r := range runs {
		if r.members == 0 {
			rate += r.rate()
			plains++
		}
	}
	return rate / float64(plains)
}

// drawRuns draws throughput over members, each with a disk.
func drawRuns(runs []*run, file string) error {
	c := &chart.Chart{Title: "Updates per second when disks are the limit", X: "members", Y: "updates per second"}
	plain := plainRate(runs)
	for _, r := range runs {
		if n := float64(r.members); n > 0 {
			c.Add("N × one plain etcd", n, n*plain)
			c.Add("meta cluster of N members", n, r.rate())
		}
	}
	return c.Save(file)
}

// printRatios compares with the plain etcd.
func printRatios(runs []*run) {
	plain := plainRate(runs)
	fmt.Println()
	for _, r := range runs {
		if r.members == 0 {
			continue
		}
		times := r.rate() / plain
		fmt.Printf("%-12s %.2f times one etcd: %.2f × N\n", r.name(), times, times/float64(r.members))
	}
	if limit := float64(runtime.NumCPU()) * 0.9; slices.ContainsFunc(runs, func(r *run) bool { return r.cpu > limit }) {
		fmt.Println("\nProcessors, not disks, were the limit where cpu is close to their number: throttle the disks more.")
	}
}
