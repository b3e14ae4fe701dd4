package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"

	"github.com/metaetcd/metaetcd/tests/internal/chart"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// sweep lists the numbers of writers on the charts' x axis.
var sweep = []int{1, 2, 4, 8, 16, 32, 64, 128, 256, 512}

// curves plots the results of tests with different numbers of writers.
type curves struct {
	names            pair[string]   // of each side's line
	writers          map[string]int // by test name
	rates, latencies *chart.Chart
}

func (c *curves) row(test test, sides pair[load.Rounds]) {
	for s, name := range c.names {
		if sides[s] == nil {
			continue
		}
		n := float64(c.writers[test.name])
		c.rates.Add(name, n, sides[s].Rate())
		c.latencies.Add(name, n, sides[s].Latency(0.5).Seconds()*1000)
	}
}

// runCharts plots put throughput and latency against the number of writers for
// a plain etcd, for one process that holds the clock, and for two processes
// that share it.
func runCharts(ctx context.Context, o *options) error {
	rates := &chart.Chart{Title: "Puts per second", X: "writers", Y: "puts per second"}
	latencies := &chart.Chart{Title: "Latency of a put (median)", X: "writers", Y: "milliseconds", LogY: true}
	for i, names := range []pair[string]{{"plain etcd", "meta cluster, one process"}, {meta: "meta cluster, two processes"}} {
		c := &curves{names: names, writers: map[string]int{}, rates: rates, latencies: latencies}
		these, g := *o, group{processes: i + 1, load: loadKeys}
		if names[plain] == "" {
			these.Sides = rig.Meta
		}
		for _, n := range sweep {
			if n >= g.processes {
				t := test{name: fmt.Sprintf("put, %d writers in %d processes", n, g.processes), prepare: by(n, put)}
				c.writers[t.name], g.tests = n, append(g.tests, t)
			}
		}
		if err := runGroup(ctx, &these, g, c); err != nil {
			return err
		}
	}
	return errors.Join(
		chart.Save(filepath.Join(o.charts, "puts.svg"), rates),
		chart.Save(filepath.Join(o.charts, "latency.svg"), latencies),
	)
}
