//go:build linux

// Command scale measures scale-out: when each etcd's disk or processor is the
// limit, N members should take N times the requests of one etcd.
//
// Every etcd is a process in a control group that throttles it. In each series,
// three processes that watch every key saturate one plain etcd, then meta
// clusters of several sizes, then the plain etcd again. series.go lists the
// series with their conditions and floors. A flag changes a condition of every
// series that runs.
//
// It needs Linux, root, cgroup v1 or v2, and strace.
//
//	make bench NAME=scale
//	make bench NAME=scale BENCH='-run steady'
//	make bench NAME=scale BENCH='-run "^P10\z" -members 2,4 -iops 240'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"strings"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

// options are the conditions of one series, as the flags have changed them.
type options struct {
	series
	processes int
	layout    rig.Layout
	selected  string // a regular expression for the names of the series
	chart     string // file; empty: none
	profiles  string // directory; empty: none
}

var roles = map[string]rig.Role{roleProcess: processRole}

func main() { rig.Main(roles, scale) }

// flags returns the flags, whose defaults are the conditions of o's series.
func (o *options) flags() *flag.FlagSet {
	fs := flag.NewFlagSet("scale", flag.ContinueOnError)
	fs.StringVar(&o.selected, "run", "", "only the series whose name this regular expression matches; by default, all but the steady ones")
	fs.Func("members", "`sizes` of the meta clusters, such as 1,2,4", func(list string) (err error) {
		o.members, err = rig.Numbers("members", list, 1)
		return err
	})
	fs.IntVar(&o.processes, "processes", 3, "processes that write and watch")
	fs.IntVar(&o.writers, "writers", o.writers, "concurrent writers in each process; for each member, unless the series has fixed writers")
	fs.Int64Var(&o.disk.Bytes, "bps", o.disk.Bytes, "bytes per second that each etcd may write, where disks are the limit; 0: any")
	fs.Int64Var(&o.disk.Operations, "iops", o.disk.Operations, "write operations per second of each etcd, where disks are the limit; 0: any")
	fs.DurationVar(&o.syncDelay, "sync", o.syncDelay, "time that is added to each sync of the members and the plain etcd")
	fs.DurationVar(&o.Compact, "compact", o.Compact, "least time between compactions; 0: none")
	fs.BoolVar(&o.defaultWindows, "default-windows", o.defaultWindows, "let gRPC size the clients' flow-control windows")
	fs.BoolVar(&o.Pairs, "pairs", o.Pairs, "change two keys, on two members, in each update")
	fs.IntVar(&o.keys, "keys", o.keys, "keys of all writers together")
	fs.Func("etcd-flags", "further `flags` of the members and the plain etcd, unless they run as deployed", func(flags string) error {
		o.etcdFlags = strings.Fields(flags)
		return nil
	})
	fs.Float64Var(&o.cores, "cores", o.cores, "the quota of each etcd, which makes processors the limit; 0: disks are")
	fs.UintVar(&o.layout.MaxTxnOps, "max-txn-ops", 0, "the etcds' --max-txn-ops, which limits the size of a batch; 0: etcd's default")
	fs.DurationVar(&o.warmup, "warmup", o.warmup, "time for writing before the measurement")
	fs.DurationVar(&o.duration, "duration", o.duration, "time of each measurement")
	o.layout.Flags(fs)
	fs.StringVar(&o.chart, "chart", "", "draw the ratios into this `file`, as SVG")
	fs.StringVar(&o.profiles, "profile", "", "write a CPU profile of one process of each run into this `directory`")
	return fs
}

// parse returns the options of each series that the command line selects.
func parse(args []string) (selected []*options, sheet *floor.Sheet, err error) {
	for _, s := range allSeries {
		o := &options{series: s, layout: rig.Layout{Start: rig.Process}}
		fs := o.flags()
		if err := rig.ParseArgs(fs, args); err != nil {
			return nil, nil, err
		}
		if err := o.check(); err != nil {
			return nil, nil, err
		}
		matches, err := regexp.MatchString(o.selected, s.name)
		if err != nil {
			return nil, nil, fmt.Errorf("-run: %w", err)
		}
		if matches && (!s.steady || o.selected != "") {
			selected = append(selected, o)
			sheet = floor.NewSheet(fs)
		}
	}
	if len(selected) == 0 {
		return nil, nil, errors.New("-run matches no series")
	}
	return selected, sheet, nil
}

func (o *options) check() error {
	switch {
	case o.processes < 1 || o.writers < 1 || o.warmup <= 0 || o.duration <= 0:
		return errors.New("-processes, -writers, -warmup and -duration must be positive")
	case o.disk.Bytes < 0 || o.disk.Operations < 0 || o.syncDelay < 0 || o.Compact < 0 || o.keys < 0:
		return errors.New("-bps, -iops, -sync, -compact and -keys must not be negative")
	case o.cores != 0 && o.cores < throttle.MinCores:
		return fmt.Errorf("-cores must be 0, or at least %g", throttle.MinCores)
	}
	return nil
}

func scale(ctx context.Context, args []string) error {
	selected, sheet, err := parse(args)
	if err != nil {
		return err
	}
	var curves []curve
	for _, o := range selected {
		if o.deployed {
			if err := o.measureDeployed(ctx, sheet); err != nil {
				return fmt.Errorf("%s: %w", o.name, err)
			}
			continue
		}
		c, err := o.measure(ctx)
		if err != nil {
			return fmt.Errorf("%s: %w", o.name, err)
		}
		if !o.Probed { // The chart shows the slow etcds.
			curves = append(curves, c)
		}
		for _, p := range c.points {
			sheet.Add(fmt.Sprintf("%s: %s, × one etcd", o.name, sizeName(p.members)), p.ratio, o.floor(p.members))
			sheet.Add(fmt.Sprintf("%s: %s, latency of reads × etcd's", o.name, sizeName(p.members)), p.reads, o.readLatency)
		}
	}
	if file := selected[0].chart; file != "" {
		err = draw(curves, file)
	}
	return errors.Join(err, sheet.Judge(os.Stdout))
}
