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

	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// options holds the command-line flags.
type options struct {
	rig.Comparison
	charts string // output directory; empty disables charts
}

func main() { rig.Main(map[string]rig.Role{rolePutter: putterRole}, bench) }

func parse(args []string) (*options, error) {
	o := &options{}
	fs := flag.NewFlagSet("bench", flag.ContinueOnError)
	o.Flags(fs, time.Second)
	fs.StringVar(&o.charts, "charts", "", "draw puts over the number of writers, as SVG, into this directory, and do nothing else")
	return o, o.Parse(fs, args)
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
	out := &table{w: os.Stdout}
	for _, run := range []func(context.Context, *options, *table) error{runComparisons, runAllocations, runLogged, runClock, runLeases} {
		if err := run(ctx, o, out); err != nil {
			return err
		}
	}
	return nil
}
