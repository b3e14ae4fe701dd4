//go:build linux

// Command scale measures scale-out: when disks are the limit, N members should
// take N times the writes of one etcd.
//
// Every etcd is a process in a control group that throttles its disk writes.
// The coordinator is on a tmpfs and is not throttled. Three processes, each of
// which watches every key, saturate one plain etcd, then meta clusters of
// several sizes, then the plain etcd again. The number of writers grows with the
// members, so that every disk gets the same load. The table also shows the bytes
// that an update costs the disks, as the control groups count them.
//
// It needs Linux, root and cgroup v1's blkio controller, and reports when they
// are missing.
//
//	make bench-scale
//	make bench-scale SCALE='-members 4 -iops 200 -bps 0 -writers 64'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

type options struct {
	members   []int
	processes int
	writers   int // per process and disk
	limits    throttle.Limits
	warmup    time.Duration
	duration  time.Duration
	layout    rig.Layout
	chart     string // file; empty: none
}

func main() { rig.Main(map[string]rig.Role{roleWriter: writerRole}, scale) }

func parse(args []string) (*options, error) {
	o := &options{layout: rig.Layout{Start: rig.Process}}
	fs := flag.NewFlagSet("scale", flag.ContinueOnError)
	members := fs.String("members", "1,2,4,8", "sizes of the meta clusters")
	fs.IntVar(&o.processes, "processes", 3, "writing processes")
	fs.IntVar(&o.writers, "writers", 128, "concurrent writers in each process, for each member")
	fs.Int64Var(&o.limits.Bytes, "bps", 1<<20, "bytes per second that each etcd may write; 0: any")
	fs.Int64Var(&o.limits.Operations, "iops", 0, "write operations per second of each etcd; 0: any")
	fs.UintVar(&o.layout.MaxTxnOps, "max-txn-ops", 0, "the etcds' --max-txn-ops, which limits the size of a batch; 0: etcd's default")
	fs.DurationVar(&o.warmup, "warmup", 10*time.Second, "time for connecting and writing before the measurement")
	fs.DurationVar(&o.duration, "duration", 20*time.Second, "time of each measurement")
	fs.StringVar(&o.layout.Dir, "dir", os.TempDir(), "where members and the plain etcd keep their data: a disk")
	fs.StringVar(&o.layout.CoordinatorDir, "coordinator-dir", "/dev/shm", "where the coordinator keeps its data")
	fs.StringVar(&o.chart, "chart", "", "draw the throughput into this file, as SVG")
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	var err error
	if o.members, err = rig.Numbers("members", *members, 1); err != nil {
		return nil, err
	}
	if o.processes < 1 || o.writers < 1 || o.warmup <= 0 || o.duration <= 0 || o.limits.Bytes < 0 || o.limits.Operations < 0 {
		return nil, errors.New("-processes, -writers, -warmup and -duration must be positive, and limits must not be negative")
	}
	return o, nil
}

func scale(ctx context.Context, args []string) error {
	o, err := parse(args)
	if err != nil {
		return err
	}
	t, err := throttle.New(o.layout.Dir, o.limits)
	if errors.Is(err, throttle.ErrUnavailable) {
		fmt.Println("skipped:", err)
		return nil
	}
	if err != nil {
		return err
	}
	o.layout.Cgroup = t.Group
	o.title(t)

	sizes := append(append([]int{0}, o.members...), 0)
	var runs []*run
	for _, members := range sizes {
		r, err := o.run(ctx, t, members)
		if err != nil {
			return err
		}
		runs = append(runs, r)
		r.print()
	}
	printRatios(runs)
	if o.chart != "" {
		return drawRuns(runs, o.chart)
	}
	return nil
}
