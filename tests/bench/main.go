// Command bench compares a meta cluster with a plain etcd. It runs the same
// clientv3 operations on both, in alternating rounds on the same machine. Each
// row shows the median, minimum and maximum of the ratios between adjacent
// rounds.
//
//	make bench
//	make bench BENCH='-run "put|cas" -rounds 9'
//	make bench BENCH='-run "put, 128" -side meta -cpuprofile /tmp/cpu.pprof'
//
// By default, clients and servers share one process. With -procs, each etcd
// runs in its own process, so profiles cover only the client.
package main

import (
	"context"
	"errors"
	"flag"
	"os"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// options holds the command-line flags.
type options struct {
	rig.Comparison
	charts string // output directory; empty disables charts
	sheet  *floor.Sheet
}

var roles = map[string]rig.Role{rolePutter: putterRole}

func main() { rig.Main(roles, bench) }

func parse(args []string) (*options, error) {
	o := &options{}
	fs := flag.NewFlagSet("bench", flag.ContinueOnError)
	o.Flags(fs, 400*time.Millisecond)
	fs.StringVar(&o.charts, "charts", "", "draw puts over the number of writers, as SVG, into this directory, and do nothing else")
	if err := o.Parse(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs)
	return o, nil
}

func bench(ctx context.Context, args []string) (err error) {
	o, err := parse(args)
	if err != nil {
		return err
	}
	if err := printMachine(o); err != nil {
		return err
	}
	stop, err := o.Profiles.Start()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stop()) }()

	if o.charts != "" {
		return runCharts(ctx, o)
	}
	out := &table{sheet: o.sheet}
	for _, run := range []func(context.Context, *options, *table) error{runComparisons, runAllocations, runLogged, runClock, runLeases} {
		if err := run(ctx, o, out); err != nil {
			return err
		}
	}
	return o.sheet.Judge(os.Stdout)
}
