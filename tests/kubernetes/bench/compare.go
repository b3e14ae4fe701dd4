package main

import (
	"context"
	"fmt"
	"slices"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
)

// test is one line of the table.
type test struct {
	name    string
	workers int
	// prepare returns the operation and a cleanup function.
	prepare func(ctx context.Context, s *side) (op load.Op, done func(), err error)
	floor   floor.Floor // of the rate, as a multiple of the plain etcd's
}

// compare measures a test on both sides in turn, after a warm-up round, and
// prints its row. A side may be nil.
func compare(ctx context.Context, o *options, t test, plain, meta *side) error {
	var results [2][]*load.Result
	var ops [2]load.Op
	for i, s := range []*side{plain, meta} {
		if s == nil {
			continue
		}
		op, done, err := t.prepare(ctx, s)
		if err != nil {
			return err
		}
		defer done()
		ops[i] = op
	}
	for round := range o.Rounds + 1 {
		for i := range ops {
			if ops[i] == nil {
				continue
			}
			r, err := load.Run(ctx, t.workers, o.Duration, ops[i])
			if err != nil {
				return err
			}
			if round > 0 {
				results[i] = append(results[i], r)
			}
		}
	}
	row(o.sheet, t, results[0], results[1])
	return nil
}

const (
	titleFormat = "%-44s  %-24s  %-24s  %-6s %s\n"
	sideTitle   = "  per s     p50      p99"
	sideFormat  = "%7.0f %8s %8s"
)

func title() {
	fmt.Printf(titleFormat, "", "plain etcd", "meta cluster", "", "")
	fmt.Printf(titleFormat, "", sideTitle, sideTitle, "ratio", "min … max")
}

func row(sheet *floor.Sheet, t test, plain, meta []*load.Result) {
	if len(plain) == 0 || len(meta) == 0 {
		fmt.Printf(titleFormat, t.name, column(plain), column(meta), "", "")
		return
	}
	var ratios []float64
	for i := range plain {
		ratios = append(ratios, meta[i].Rate()/plain[i].Rate())
	}
	slices.Sort(ratios)
	sheet.Add(t.name+", × one etcd", median(ratios), t.floor)
	fmt.Printf(titleFormat, t.name, column(plain), column(meta), fmt.Sprintf("%.2f", median(ratios)),
		fmt.Sprintf("%.2f … %.2f", ratios[0], ratios[len(ratios)-1]))
}

// column formats the medians of a side's rounds, if any.
func column(rounds []*load.Result) string {
	if len(rounds) == 0 {
		return ""
	}
	middle := func(of func(*load.Result) float64) float64 {
		var values []float64
		for _, r := range rounds {
			values = append(values, of(r))
		}
		slices.Sort(values)
		return median(values)
	}
	quantile := func(q float64) string {
		ns := middle(func(r *load.Result) float64 { return float64(r.Latency.Quantile(q)) })
		return fmt.Sprintf("%.2fms", ns/1e6)
	}
	return fmt.Sprintf(sideFormat, middle((*load.Result).Rate), quantile(0.5), quantile(0.99))
}

// median returns the median of sorted values.
func median(sorted []float64) float64 {
	n := len(sorted)
	return (sorted[(n-1)/2] + sorted[n/2]) / 2
}
