//go:build linux

package main

import (
	"fmt"
	"maps"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

func (o *options) printTitle() {
	fmt.Printf("%d processors; %d API servers; each etcd is a process whose writes are limited to %s\n", runtime.NumCPU(), servers, o.limits)
	if o.floods {
		fmt.Printf("only the events' etcd is limited; %d writers of events, for %s\n\n", o.writers, o.duration)
		return
	}
	fmt.Printf("%d writers, half as many with mostly pods, in %d namespaces, for %s\n\n", o.writers, o.namespaces, o.duration)
	fmt.Printf("%-13s %-12s %12s %8s %8s %7s %5s  %s\n", "", "", "writes per s", "p50", "p99", "failed", "cpu", "kB written per s, by etcd")
}

func (r *result) print() {
	for i, s := range r.heavy {
		var each []string
		for _, name := range slices.Sorted(maps.Keys(s.written)) {
			each = append(each, fmt.Sprintf("%s %.0f", name, float64(s.written[name])/s.elapsed.Seconds()/1e3))
		}
		all := s.All()
		fmt.Printf("%-13s %-12s %12.1f %8s %8s %7d %5.2f  %s\n", r.store, loads[i].name, s.rate(),
			all.Quantile(0.5).Round(time.Millisecond), all.Quantile(0.99).Round(time.Millisecond), s.Failed, s.cpu, strings.Join(each, ", "))
	}
	for _, s := range append(r.heavy, r.light) {
		if s.FirstError != nil {
			fmt.Printf("  the first of %d failures: %v\n", s.Failed, s.FirstError)
		}
	}
}

// printLatencies compares each store at light load with the first.
func printLatencies(results []*result) {
	fmt.Printf("\nMedian latency at light load, without limits, and relative to %s:\n", results[0].store)
	for _, r := range results {
		fmt.Printf("%-13s", r.store)
		for _, k := range controlplane.Kinds {
			median, first := r.light.Latency[k].Quantile(0.5), results[0].light.Latency[k].Quantile(0.5)
			fmt.Printf("  %s %7s (%.2f)", k, median.Round(10*time.Microsecond), median.Seconds()/first.Seconds())
		}
		fmt.Printf("  %.0f writes per s, cpu %.2f\n", r.light.rate(), r.light.cpu)
	}
}

// printRatios compares the last store with the others.
func printRatios(results []*result, sheet *floor.Sheet) {
	last := results[len(results)-1]
	fmt.Println()
	for i, l := range loads {
		for _, r := range results[:len(results)-1] {
			ratio := last.heavy[i].rate() / r.heavy[i].rate()
			fmt.Printf("%-12s %s: %.2f times %s\n", l.name, last.store, ratio, r.store)
			if last.store == fourMembers {
				sheet.Add(fmt.Sprintf("%s: %s × %s", l.name, last.store, r.store), ratio, l.floors[r.store])
			}
		}
	}
	busy := func(s *sample) bool { return s.cpu > 0.9*float64(runtime.NumCPU()) }
	if slices.ContainsFunc(results, func(r *result) bool { return slices.ContainsFunc(r.heavy, busy) }) {
		fmt.Println("\nProcessors, not disks, were the limit where cpu is close to their number: throttle the disks more.")
	}
}
