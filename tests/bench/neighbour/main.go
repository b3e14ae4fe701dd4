//go:build linux

// Command neighbour measures how trouble on one member affects requests to
// another. Events are on one member and leases on the other, and every process
// watches both. The baseline is two plain etcds, as with Kubernetes'
// --etcd-servers-overrides.
//
// Requests for leases start on a schedule and are timed from then, so a stall
// counts for every request that it delays. Each etcd runs in its own process.
// The "processes" are clients in this one, each with its own connections.
//
// Slow syncs are those of the leases member that took more than 128 ms. No trouble
// causes them, so a row that has some shows a stall of the machine's disk. The last
// column is the share of the time for which a process held the clock.
//
// The floods need root and cgroup v1 or v2.
//
//	make bench NAME=neighbour
//	make bench NAME=neighbour BENCH='-processes 20 -commit 5ms -run flood'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"text/tabwriter"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// trouble is what happens to the events member.
type trouble struct {
	name    string
	flood   bool // floodWriters write to it, and its disk is throttled
	hang    bool // it hangs for hangFor each second
	single  bool // only the first process writes
	guarded bool // the first process also writes leases under a guard on it
	late    bool // the last process hears from it lateBy late, and only that one is measured
}

var troubles = []trouble{
	{name: "none"},
	{name: "flood", flood: true},
	{name: "hangs", hang: true},
	{name: "flood, one writer", flood: true, single: true},
	{name: "hangs, one writer", hang: true, single: true},
	{name: "hangs, guarded writes", hang: true, guarded: true},
	{name: "late stream", late: true},
}

const (
	floodWriters = 192
	floodBytes   = 1 << 20 // per second, of the disk
	hangFor      = 250 * time.Millisecond
	lateBy       = 200 * time.Millisecond
	// A p99 meets its floor if it is at most floorFactor times that of the plain
	// etcds, plus floorMargin. A request that waits for the trouble takes longer.
	floorFactor = 5
	floorMargin = 75 * time.Millisecond
)

type options struct {
	sheet *floor.Sheet

	processes      int
	rate           int
	commit, away   time.Duration
	warmup, length time.Duration
	run            *regexp.Regexp
	layout         rig.Layout
}

func main() { rig.Main(nil, compare) }

func parse(args []string) (*options, error) {
	o := &options{}
	fs := flag.NewFlagSet("neighbour", flag.ContinueOnError)
	run := fs.String("run", ".", "only troubles whose name this regular expression matches")
	fs.IntVar(&o.processes, "processes", 3, "processes that watch both members and share the requests")
	fs.IntVar(&o.rate, "rate", 50, "requests of each kind per second")
	fs.DurationVar(&o.commit, "commit", 0, "time that the leases member adds to each commit")
	fs.DurationVar(&o.away, "away", 0, "round trip to the members")
	fs.DurationVar(&o.warmup, "warmup", 5*time.Second, "time of trouble before the measurement")
	fs.DurationVar(&o.length, "for", 20*time.Second, "time of each measurement")
	o.layout.Flags(fs)
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs)
	if o.processes < 2 || o.rate < 1 || o.length <= 0 || min(o.commit, o.away, o.warmup) < 0 {
		return nil, errors.New("-processes must be at least 2, -rate and -for positive, and no time negative")
	}
	var err error
	o.run, err = regexp.Compile(*run)
	return o, err
}

func compare(ctx context.Context, args []string) error {
	o, err := parse(args)
	if err != nil {
		return err
	}
	fmt.Printf("p99 of requests for leases in ms, with %d processes\n", o.processes)
	out := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprint(out, "trouble\t\t")
	for _, name := range kindNames {
		fmt.Fprint(out, name, "\t")
	}
	fmt.Fprintln(out, "slow syncs\tevents/s\tfences/s\trejected/s\theld %\t")
	for _, t := range troubles {
		if !o.run.MatchString(t.name) {
			continue
		}
		plain, err := o.measure(ctx, t, false)
		if err != nil {
			return fmt.Errorf("%s, plain etcds: %w", t.name, err)
		}
		meta, err := o.measure(ctx, t, true)
		if err != nil {
			return fmt.Errorf("%s, meta cluster: %w", t.name, err)
		}
		printRows(out, t, plain, meta)
		for k, p99 := range meta.p99 {
			limit := floorFactor + floorMargin.Seconds()/plain.p99[k].Seconds()
			name := fmt.Sprintf("%s: %s, p99 × plain", t.name, kindNames[k])
			o.sheet.Add(name, p99.Seconds()/plain.p99[k].Seconds(), floor.AtMost(limit))
		}
	}
	return errors.Join(out.Flush(), o.sheet.Judge(os.Stdout))
}

func printRows(out *tabwriter.Writer, t trouble, plain, meta *result) {
	fmt.Fprintf(out, "%s\tplain\t", t.name)
	for _, p99 := range plain.p99 {
		fmt.Fprintf(out, "%.1f\t", p99.Seconds()*1000)
	}
	fmt.Fprintf(out, "%d\t%.0f\t\t\t\t\n\tmeta\t", plain.slowSyncs, plain.events)
	for _, p99 := range meta.p99 {
		fmt.Fprintf(out, "%.1f\t", p99.Seconds()*1000)
	}
	fmt.Fprintf(out, "%d\t%.0f\t%.1f\t%.1f\t%.0f\t\n", meta.slowSyncs, meta.events, meta.fences, meta.rejected, 100*meta.held)
}
