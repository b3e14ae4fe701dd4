package rig

import (
	"fmt"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/load"
)

const (
	rowFormat  = "%-44s  %29s    %29s    %-8s %-13s %s\n"
	sideFormat = "%8s %7s %7s %4s"
)

// Table prints a comparison line by line. The zero value is ready to use.
type Table struct{ titled bool }

// Row is a line of a Table.
type Row struct {
	Name, Plain, Meta string
	Ratios            []float64 // of meta to plain in each round, sorted; none if a side has not run
	Of                string    // the figure that they compare
}

// Print prints a row, and before the first one the header.
func (t *Table) Print(r Row) {
	if !t.titled {
		header := fmt.Sprintf(sideFormat, "per s", "p50", "p99", "cpu")
		fmt.Printf(rowFormat, "", "plain etcd", "meta cluster", "", "", "")
		fmt.Printf(rowFormat, "", header, header, "ratio", "min … max", "of")
		t.titled = true
	}
	var ratio, spread string
	if len(r.Ratios) > 0 {
		ratio = fmt.Sprintf("%.2f", load.Median(r.Ratios))
	}
	if len(r.Ratios) > 1 {
		spread = fmt.Sprintf("%.2f … %.2f", r.Ratios[0], r.Ratios[len(r.Ratios)-1])
	}
	fmt.Printf(rowFormat, r.Name, r.Plain, r.Meta, ratio, spread, r.Of)
}

// Columns formats the medians of one side for a Row, if the side has run.
func Columns(rounds load.Rounds) string {
	if len(rounds) == 0 {
		return ""
	}
	cores := rounds.Median(func(r *load.Result) float64 { return r.CPU })
	return fmt.Sprintf(sideFormat,
		fmt.Sprintf("%.0f", rounds.Rate()), Short(rounds.Latency(0.5)), Short(rounds.Latency(0.99)), fmt.Sprintf("%.1f", cores))
}

// Short formats a latency in about seven characters.
func Short(d time.Duration) string {
	if d < 10*time.Millisecond {
		return fmt.Sprintf("%dµs", d.Microseconds())
	}
	return fmt.Sprintf("%.1fms", d.Seconds()*1000)
}
