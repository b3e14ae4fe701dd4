package main

import (
	"cmp"
	"fmt"
	"os"
	"text/tabwriter"
	"time"
)

// between returns what processes have done from a mark to the next.
func between(mark int, reports ...report) (sum sample) {
	for _, r := range reports {
		from, to := r.Samples[mark], r.Samples[mark+1]
		sum.Renewals += to.Renewals - from.Renewals
		sum.Events += to.Events - from.Events
		sum.Allocations += to.Allocations - from.Allocations
		sum.CPU += to.CPU - from.CPU
	}
	return sum
}

// each returns the microseconds of d for each of n things, or 0 without any.
func each(d time.Duration, n int64) float64 {
	if n == 0 {
		return 0
	}
	return float64(d.Microseconds()) / float64(n)
}

// figure is one row of a side.
type figure struct {
	name  string
	value float64
	floor string // as a ratio to one etcd, unless it has a unit
}

func (r *result) figures() []figure {
	alone, joined := between(0, r.renewers...), between(2, r.renewers...)
	watcher, bystander := between(0, r.watcher), between(0, r.bystander)
	coordinator := r.coordinator[1] - r.coordinator[0]
	var heap uint64
	for _, p := range r.renewers {
		heap = max(heap, p.Heap)
	}
	return []figure{
		{"renewals per second", float64(alone.Renewals) / r.window.Seconds(), "at least 0.9"},
		{"  events per renewal", float64(alone.Events) / float64(alone.Renewals), ""},
		{"  busy processors", r.busy, ""},
		{"new process until its first write, ms", r.start.Seconds() * 1000, "at most 3 s"},
		{"  with a tenth of the keys", r.startSmall.Seconds() * 1000, ""},
		{"check of all clusters' health, ms", r.health.Seconds() * 1000, ""},
		{"list of all objects, s", r.list.Seconds(), "at most 1.5"},
		{"largest live heap of a renewing process, MiB", float64(heap) / (1 << 20), ""},
		{"µs of the renewing processes per renewal", each(alone.CPU, alone.Renewals), ""},
		{"µs of the leases' etcd per renewal", each(r.store[1]-r.store[0], alone.Renewals), ""},
		{"  with the two watching processes", each(r.store[3]-r.store[2], joined.Renewals), ""},
		{"µs of the coordinator per renewal", each(coordinator, alone.Renewals), ""},
		{"  per allocation of stamps", each(coordinator, alone.Allocations), ""},
		{"µs of a process that watches the leases, per event", each(watcher.CPU, watcher.Events), ""},
		{"µs of a process that watches other keys, per renewal", each(bystander.CPU, joined.Renewals), ""},
	}
}

// printResults prints a table of both sides. One of them may be nil.
func printResults(plain, meta *result) error {
	w := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	if plain == nil || meta == nil {
		for _, f := range cmp.Or(plain, meta).figures() {
			fmt.Fprintf(w, "%s\t%.1f\n", f.name, f.value)
		}
		return w.Flush()
	}
	fmt.Fprintln(w, "\tone etcd\tmeta cluster\tratio\tfloor")
	metas := meta.figures()
	for i, f := range plain.figures() {
		ratio := ""
		if f.value > 0 {
			ratio = fmt.Sprintf("%.2f", metas[i].value/f.value)
		}
		fmt.Fprintf(w, "%s\t%.1f\t%.1f\t%s\t%s\n", f.name, f.value, metas[i].value, ratio, f.floor)
	}
	return w.Flush()
}
