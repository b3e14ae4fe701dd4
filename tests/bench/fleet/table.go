package main

import (
	"cmp"
	"fmt"
	"os"
	"text/tabwriter"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
)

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
	floor floor.Floor // of the ratio to one etcd
}

func (r *result) figures() []figure {
	alone, joined := r.alone.renewers, r.joined.renewers
	watcher, bystander := r.joined.watcher, r.joined.bystander
	var none floor.Floor
	return []figure{
		{"renewals per second", float64(alone.Renewals) / r.alone.duration.Seconds(), floor.AtLeast(0.9)},
		{"  events per renewal", float64(alone.Events) / float64(alone.Renewals), none},
		{"  busy processors", r.alone.busy, none},
		{"new process until its first write, ms", r.start.Seconds() * 1000, none},
		{"  with a tenth of the keys", r.startSmall.Seconds() * 1000, none},
		{"two new processes until they watch, under load, ms", r.join.Seconds() * 1000, none},
		{"check of all clusters' health, ms", r.health.Seconds() * 1000, none},
		{"list of all objects, s", r.list.Seconds(), floor.AtMost(1.5)},
		{"largest live heap of a renewing process, MiB", float64(joined.Heap) / (1 << 20), none},
		{"µs of the renewing processes per renewal", each(alone.CPU, alone.Renewals), none},
		{"µs of the leases' etcd per renewal", each(r.alone.store, alone.Renewals), none},
		{"  with the two watching processes", each(r.joined.store, joined.Renewals), none},
		{"µs of the coordinator per renewal", each(r.alone.coordinator, alone.Renewals), none},
		{"  per allocation of stamps", each(r.alone.coordinator, alone.Allocations), none},
		{"µs of a process that watches the leases, per event", each(watcher.CPU, watcher.Events), none},
		{"µs of a process that watches other keys, per renewal", each(bystander.CPU, joined.Renewals), none},
	}
}

// printResults prints a table of both sides, and adds their ratios to the sheet.
// One of them may be nil.
func printResults(plain, meta *result, sheet *floor.Sheet) error {
	w := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	if plain == nil || meta == nil {
		for _, f := range cmp.Or(plain, meta).figures() {
			fmt.Fprintf(w, "%s\t%.1f\n", f.name, f.value)
		}
		return w.Flush()
	}
	fmt.Fprintln(w, "\tone etcd\tmeta cluster\tratio")
	metas := meta.figures()
	for i, f := range plain.figures() {
		ratio := ""
		if f.value > 0 {
			ratio = fmt.Sprintf("%.2f", metas[i].value/f.value)
		}
		fmt.Fprintf(w, "%s\t%.1f\t%.1f\t%s\n", f.name, f.value, metas[i].value, ratio)
		sheet.Add(f.name+", × one etcd", metas[i].value/f.value, f.floor)
	}
	sheet.Add("new process until its first write, s", meta.start.Seconds(), floor.AtMost(3))
	return w.Flush()
}
