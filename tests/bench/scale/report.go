//go:build linux

package main

import (
	"fmt"
	"runtime"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/chart"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const rowFormat = "%-10s %9s %10s %8s %8s %10s %10s %11s %9s %9s %7s\n"

func sizeName(members int) string {
	switch members {
	case 0:
		return "plain etcd"
	case 1:
		return "1 member"
	}
	return fmt.Sprintf("%d members", members)
}

func (o *options) printTitle(l limit) {
	writers := fmt.Sprintf("%d writers per member", o.writers)
	if o.fixed {
		writers = fmt.Sprintf("%d writers", o.writers)
	}
	fmt.Printf("\n%s: %d processors; %s\n", o.name, runtime.NumCPU(), l)
	fmt.Printf("%d processes, each with a watch of all keys and %s that compare-and-swap %d-byte values for %s\n",
		o.processes, writers, valueSize, o.duration)
	if o.Mixed {
		fmt.Printf("Of 100 requests, %d are gets, and %d are lists of %d keys\n", getPercent, listPercent, listedWriters*keysPerWriter)
	}
	if o.Guarded {
		fmt.Println("Each process is a leader, and each of its updates also compares the leader's key")
	}
	o.printConditions()
	unit := "cores"
	if o.cores > 0 {
		unit = "of quota"
	}
	fmt.Println()
	fmt.Printf(rowFormat, "", "connected", "requests", "", "", "events", "bytes", "coordinator", "each etcd", "processes", "machine")
	fmt.Printf(rowFormat, "", "after", "per s", "p50", "p99", "per update", "per update", unit, unit, "cores", "cores")
}

func (o *options) printConditions() {
	if o.Pairs {
		fmt.Println("Each update changes two keys, on two members")
	}
	if o.Aged {
		fmt.Printf("The database is aged, and has %d keys\n", o.keys)
	}
	if o.Compact > 0 {
		fmt.Printf("It is compacted every %s, or as often as it can be\n", o.Compact)
	}
	if o.syncDelay > 0 {
		fmt.Printf("Each sync takes %s longer, and on the coordinator %s\n", o.syncDelay, o.coordinatorSyncDelay)
	}
	if len(o.etcdFlags) > 0 && !o.deployed {
		fmt.Println("Both sides have the flags", o.etcdFlags)
	}
}

func (o *options) printRow(r *result) {
	cores := func(d time.Duration) float64 { return d.Seconds() / r.elapsed.Seconds() }
	// ofEtcd formats an etcd's processor time, as a share of its quota if it has one.
	ofEtcd := func(d time.Duration) string {
		if o.cores > 0 {
			return fmt.Sprintf("%.0f %%", 100*cores(d)/o.cores)
		}
		return fmt.Sprintf("%.3f", cores(d))
	}
	updates := r.total.Updates
	written, coordinator := "-", "-"
	if r.used.written.bytes > 0 {
		written = fmt.Sprintf("%.0f", float64(r.used.written.bytes)/updates)
	}
	if r.members > 0 {
		coordinator = ofEtcd(r.used.coordinator)
	}
	fmt.Printf(rowFormat, sizeName(r.members), r.connected.Round(100*time.Millisecond), fmt.Sprintf("%.0f", r.rate()),
		r.total.P50.Round(time.Millisecond), r.total.P99.Round(time.Millisecond),
		fmt.Sprintf("%.2f", float64(r.total.Events)/updates), written,
		coordinator, ofEtcd(r.used.etcds/time.Duration(max(r.members, 1))),
		fmt.Sprintf("%.2f", cores(r.used.processes)), fmt.Sprintf("%.2f", r.busy))
	o.printDetails(r)
}

func (o *options) printDetails(r *result) {
	if o.Probed {
		fmt.Printf("    the worst process's medians: get %s, list %s, write to event %s\n",
			rig.Short(r.total.Get), rig.Short(r.total.List), rig.Short(r.total.Event))
	}
	if o.Aged || r.total.Timeouts+r.total.Refusals > 0 {
		fmt.Printf("    the first half had %.0f%% of the requests; %d timed out and %d were refused, with the warm-up\n",
			100*r.total.Early/r.total.Requests, r.total.Timeouts, r.total.Refusals)
	}
	if r.used.written.operations > 0 {
		seconds := float64(r.disks) * r.elapsed.Seconds()
		fmt.Printf("    disks: %d, each with %.0f write operations and %.1f MB per second\n",
			r.disks, float64(r.used.written.operations)/seconds, float64(r.used.written.bytes)/seconds/1e6)
	}
	if o.Compact > 0 {
		share := r.total.Compacting.Seconds() / r.elapsed.Seconds()
		fmt.Printf("    compactions: %d, for %.0f%% of the time\n", r.total.Compactions, 100*share)
	}
}

// printWarning says so if the machine has limited a run.
func printWarning(results []*result) {
	full := float64(runtime.NumCPU()) * 0.9
	if slices.ContainsFunc(results, func(r *result) bool { return r.busy > full }) {
		fmt.Println("\nWhere almost all cores of the machine were busy, they were the limit, and not the throttle.")
	}
}

// draw draws each series' ratios over the number of members. The series that limit the
// disks are in one panel, and those that limit the CPUs in another.
func draw(curves []curve, file string) error {
	var disks, cpus []curve
	for _, c := range curves {
		if c.limitsCPUs {
			cpus = append(cpus, c)
		} else {
			disks = append(disks, c)
		}
	}
	var panels []*chart.Chart
	if len(disks) > 0 {
		panels = append(panels, panel("Throughput when disks are the limit", disks))
	}
	if len(cpus) > 0 {
		panels = append(panels, panel("Throughput when CPUs are the limit", cpus))
	}
	return chart.Save(file, panels...)
}

// panel returns a chart of the curves, beside the line of linear scaling.
func panel(title string, curves []curve) *chart.Chart {
	c := &chart.Chart{Title: title, X: "members", Y: "× one etcd", LogY: true}
	var sizes []int
	for _, curve := range curves {
		for _, p := range curve.points {
			sizes = append(sizes, p.members)
		}
	}
	slices.Sort(sizes)
	for _, n := range slices.Compact(sizes) {
		c.Add("linear", float64(n), float64(n))
	}
	for _, curve := range curves {
		for _, p := range curve.points {
			c.Add(curve.name, float64(p.members), p.ratio)
		}
	}
	return c
}
