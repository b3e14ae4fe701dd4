package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// side selects the plain etcd or the meta cluster.
type side int

const (
	plain side = iota
	meta
)

func (s side) String() string { return [...]string{"plain", "meta"}[s] }

// pair holds one value per side. A side that does not run has the zero value.
type pair[T any] [2]T

// A group of benchmarks shares servers, which start empty.
type group struct {
	processes int                                          // client processes per side; 0 means one
	sharding  metaetcd.Sharding                            // of the meta cluster
	placement []metaetcd.Rule                              // of the meta cluster
	distance  time.Duration                                // added to each round trip, on both sides
	load      func(ctx context.Context, s *rig.Side) error // writes the initial keys; may be nil
	tests     []test
}

// test is one line of the table.
type test struct {
	name    string
	prepare prepareFunc
	compare ratio
	floor   floor.Floor // of that ratio
}

// prepareFunc prepares one side for all rounds of a test.
type prepareFunc func(ctx context.Context, s *rig.Side) (round, error)

// round measures for about d.
type round func(ctx context.Context, d time.Duration) (*load.Result, error)

// by builds a test in which the given number of workers, spread over the side's
// processes, perform an operation back to back.
func by(workers int, prepare func(ctx context.Context, s *rig.Side, workers int) (load.Op, error)) prepareFunc {
	return func(ctx context.Context, s *rig.Side) (round, error) {
		processes := append([]*rig.Side{s}, s.Others...)
		n := len(processes)
		ops := make([]load.Op, n)
		for i, p := range processes {
			var err error
			if ops[i], err = prepare(ctx, p, workers/n); err != nil {
				return nil, err
			}
		}
		return func(ctx context.Context, d time.Duration) (*load.Result, error) {
			return load.Run(ctx, workers, d, func(ctx context.Context, worker int) error { return ops[worker%n](ctx, worker/n) })
		}, nil
	}
}

// inLongRounds makes a load's rounds five times as long. It is for a load whose slowest
// operations would take half of a usual round.
func inLongRounds(prepare prepareFunc) prepareFunc {
	return func(ctx context.Context, s *rig.Side) (round, error) {
		run, err := prepare(ctx, s)
		return func(ctx context.Context, d time.Duration) (*load.Result, error) { return run(ctx, 5*d) }, err
	}
}

// ratio is the figure that a row compares.
type ratio struct {
	name string
	of   func(r *load.Result) float64
}

var (
	ofRate   = ratio{name: "rate", of: (*load.Result).Rate}
	ofMedian = ofMedianAbove(0)
)

// ofMedianAbove compares median latencies. It rounds those below least up to it.
func ofMedianAbove(least time.Duration) ratio {
	return ratio{name: "p50", of: func(r *load.Result) float64 { return max(r.Latency.Quantile(0.5), least).Seconds() }}
}

// leastEventLatency keeps the ratio of event latencies meaningful. On a plain etcd, a
// single watcher often receives the event before the writer receives the
// response.
const leastEventLatency = 100 * time.Microsecond

// results receives the measurements of a test.
type results interface {
	row(test test, sides pair[load.Rounds])
}

// runComparisons prints the table.
func runComparisons(ctx context.Context, o *options, out *table) error {
	for _, g := range groups {
		g.tests = o.chosen(g.tests)
		if len(g.tests) == 0 {
			continue
		}
		if err := runGroup(ctx, o, g, out); err != nil {
			return err
		}
	}
	return nil
}

func (o *options) chosen(tests []test) []test {
	var chosen []test
	for _, t := range tests {
		if o.Run.MatchString(t.name) {
			chosen = append(chosen, t)
		}
	}
	return chosen
}

// sidesRun returns the sides to run, in order.
func (o *options) sidesRun() []side {
	switch o.Sides {
	case plain.String():
		return []side{plain}
	case meta.String():
		return []side{meta}
	}
	return []side{plain, meta}
}

func runGroup(ctx context.Context, o *options, g group, out results) (err error) {
	var opened pair[*rig.Side]
	layout := o.Layout
	layout.Sharding, layout.Placement = g.sharding, g.placement
	var dial []grpc.DialOption
	if g.distance > 0 {
		dial = append(dial, rig.Delayed(func(string) time.Duration { return g.distance }))
	}
	for _, s := range o.sidesRun() {
		cluster, side, err := o.open(ctx, s, layout, dial...)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, side.Close(), cluster.Stop()) }()
		for range g.processes - 1 {
			other, err := cluster.Open(ctx)
			if err != nil {
				return fmt.Errorf("open %s once more: %w", s, err)
			}
			defer func() { err = errors.Join(err, other.Close()) }()
			other.Peers = side.Peers
			side.Others = append(side.Others, other)
		}
		if g.load != nil {
			if err := g.load(ctx, side); err != nil {
				return fmt.Errorf("load keys into %s: %w", s, err)
			}
		}
		opened[s] = side
	}
	for _, test := range g.tests {
		rounds, err := runTest(ctx, o, test, opened)
		if err != nil {
			return fmt.Errorf("%s: %w", test.name, err)
		}
		out.row(test, rounds)
	}
	return nil
}

// open starts a side's servers and connects to them.
func (o *options) open(ctx context.Context, s side, layout rig.Layout, dial ...grpc.DialOption) (*rig.Cluster, *rig.Side, error) {
	cluster, err := o.servers(s, layout)
	if err != nil {
		return nil, nil, err
	}
	cluster.Options = dial
	side, err := cluster.Open(ctx)
	if err != nil {
		return nil, nil, errors.Join(fmt.Errorf("open %s: %w", s, err), cluster.Stop())
	}
	side.Peers = rig.MemberNames(o.Members)
	return cluster, side, nil
}

func (o *options) servers(s side, layout rig.Layout) (*rig.Cluster, error) {
	if s == plain {
		return layout.Plain()
	}
	return layout.Meta(o.Members)
}

// runTest measures the sides in turn.
func runTest(ctx context.Context, o *options, t test, sides pair[*rig.Side]) (rounds pair[load.Rounds], err error) {
	order := o.sidesRun()
	measure := make([]round, len(order))
	for i, s := range order {
		if measure[i], err = t.prepare(ctx, sides[s]); err != nil {
			return rounds, fmt.Errorf("%s: %w", s, err)
		}
	}
	measured, err := load.Alternate(len(order), o.Rounds, func(i int) (*load.Result, error) {
		r, err := measure[i](ctx, o.Duration)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", order[i], err)
		}
		return r, nil
	})
	for i := range measured {
		rounds[order[i]] = measured[i]
	}
	return rounds, err
}
