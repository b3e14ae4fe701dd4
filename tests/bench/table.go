package main

import (
	"errors"
	"fmt"
	"io"
	"os"
	"runtime"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/version"
	"go.etcd.io/etcd/client/pkg/v3/fileutil"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
)

// table prints the comparison line by line.
type table struct {
	w      io.Writer
	sheet  *floor.Sheet
	titled bool
}

const (
	titleFormat = "%-41s  %28s    %28s    %-8s %-13s %s\n"
	rowFormat   = "%-41s  %s    %s    %-8s %-13s %s\n"
	sideHeader  = "   per s     p50     p99  cpu"
	sideFormat  = "%8s %7s %7s %4s"
)

// title prints the table header on the first call.
func (t *table) title() {
	if !t.titled {
		fmt.Fprintf(t.w, titleFormat, "", "plain etcd          ", "meta cluster         ", "", "", "")
		fmt.Fprintf(t.w, titleFormat, "", sideHeader, sideHeader, "ratio", "min … max", "of")
		t.titled = true
	}
}

func (t *table) row(test test, rounds []pair[*load.Result]) {
	t.title()
	var sides pair[string]
	for _, s := range []side{plain, meta} {
		sides[s] = sideColumns(rounds, s)
	}
	factor, spread, of := "", "", ""
	if ratios := pairRatios(test.compare, rounds); len(ratios) > 0 {
		factor = fmt.Sprintf("%.2f", median(ratios))
		spread = fmt.Sprintf("%.2f … %.2f", ratios[0], ratios[len(ratios)-1])
		of = test.compare.name
		t.sheet.Add(test.name+", "+of+" × one etcd", median(ratios), test.floor)
	}
	fmt.Fprintf(t.w, rowFormat, test.name, sides[plain], sides[meta], factor, spread, of)
}

func (t *table) allocRow(name string, f floor.Floor, order []side, results pair[allocation]) {
	t.title()
	var sides pair[string]
	for _, s := range order {
		sides[s] = fmt.Sprintf("%.0f objects, %.0f bytes", results[s].objects, results[s].bytes)
	}
	factor := ""
	if len(order) == len(results) {
		ratio := results[meta].objects / results[plain].objects
		factor = fmt.Sprintf("%.2f", ratio)
		t.sheet.Add(name+", × one etcd", ratio, f)
	}
	fmt.Fprintf(t.w, titleFormat, name, sides[plain], sides[meta], factor, "", "")
}

func (t *table) bytesRow(name string, f floor.Floor, order []side, bytes pair[float64]) {
	t.title()
	var sides pair[string]
	for _, s := range order {
		sides[s] = fmt.Sprintf("%.0f bytes", bytes[s])
	}
	factor := ""
	if len(order) == len(bytes) {
		factor = fmt.Sprintf("%.2f", bytes[meta]/bytes[plain])
		t.sheet.Add(name+", × one etcd", bytes[meta]/bytes[plain], f)
	}
	fmt.Fprintf(t.w, titleFormat, name, sides[plain], sides[meta], factor, "", "")
}

func (t *table) clockRow(name string, rounds []clockRound) {
	t.title()
	var stamps, allocations, costs []float64
	for _, r := range rounds {
		stamps, allocations, costs = append(stamps, r.stamps), append(allocations, r.allocations), append(costs, r.cost)
	}
	of := func(values []float64) float64 { return median(slices.Sorted(slices.Values(values))) }
	fmt.Fprintf(t.w, "%-41s  %.0f stamps in %.0f allocations per s, each %s of the coordinator's processor time\n",
		name, of(stamps), of(allocations), short(of(costs)))
}

// sideColumns formats a side's medians over all rounds.
func sideColumns(rounds []pair[*load.Result], s side) string {
	if rounds[0][s] == nil {
		return fmt.Sprintf(sideFormat, "", "", "", "")
	}
	p50 := middle(rounds, s, func(r *load.Result) float64 { return float64(r.Latency.Quantile(0.5)) })
	p99 := middle(rounds, s, func(r *load.Result) float64 { return float64(r.Latency.Quantile(0.99)) })
	return fmt.Sprintf(sideFormat, fmt.Sprintf("%.0f", middle(rounds, s, (*load.Result).Rate)), short(p50), short(p99),
		fmt.Sprintf("%.1f", middle(rounds, s, func(r *load.Result) float64 { return r.CPU })))
}

// middle returns a side's median over all rounds.
func middle(rounds []pair[*load.Result], s side, of func(r *load.Result) float64) float64 {
	var values []float64
	for _, r := range rounds {
		values = append(values, of(r[s]))
	}
	slices.Sort(values)
	return median(values)
}

// pairRatios returns the sorted meta-to-plain ratios of all rounds, or none if
// only one side ran.
func pairRatios(compare ratio, rounds []pair[*load.Result]) []float64 {
	var ratios []float64
	for _, r := range rounds {
		if r[plain] != nil && r[meta] != nil {
			ratios = append(ratios, compare.of(r[meta])/compare.of(r[plain]))
		}
	}
	slices.Sort(ratios)
	return ratios
}

// median returns the median of sorted values.
func median(sorted []float64) float64 {
	n := len(sorted)
	return (sorted[(n-1)/2] + sorted[n/2]) / 2
}

// short formats nanoseconds in at most seven characters.
func short(ns float64) string {
	switch d := time.Duration(ns); {
	case d < 10*time.Millisecond:
		return fmt.Sprintf("%dµs", d.Microseconds())
	default:
		return fmt.Sprintf("%.1fms", d.Seconds()*1000)
	}
}

// printMachine prints the hardware and the settings of the run.
func printMachine(o *options) error {
	sync, err := syncTime(o.Layout.Dir)
	if err != nil {
		return err
	}
	how := "all in one process"
	if o.Procs {
		how = "every etcd a process of its own"
	}
	fmt.Printf("%d processors, %s, etcd %s, fdatasync %s; %d members, %s; %d-byte values, %d rounds of %s\n\n",
		runtime.NumCPU(), runtime.Version(), version.Version, sync.Round(time.Microsecond), o.Members, how, valueSize, o.Rounds, o.Duration)
	return nil
}

// syncTime measures how long the disk takes to sync a small overwrite.
func syncTime(dir string) (_ time.Duration, err error) {
	const writes, size = 200, 2048
	f, err := os.CreateTemp(dir, "metaetcd-bench-")
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, f.Close(), os.Remove(f.Name())) }()
	buf := make([]byte, size)
	if _, err := f.Write(buf); err != nil {
		return 0, err
	}
	if err := f.Sync(); err != nil {
		return 0, err
	}
	start := time.Now()
	for range writes {
		if _, err := f.WriteAt(buf, 0); err != nil {
			return 0, err
		}
		if err := fileutil.Fdatasync(f); err != nil {
			return 0, err
		}
	}
	return time.Since(start) / writes, nil
}
