//go:build linux

// Command advice tests the verdicts of `metaetcd placement` on throttled disks. It
// runs the command on one etcd under each load, and fails on a wrong verdict. It then
// does what the advice says, and compares the throughput under the same load.
//
// It needs Linux, root, strace, and cgroup v1 or v2.
//
//	make bench NAME=advice
//	make bench NAME=advice BENCH='-run IOPS -for 30s'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"time"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/served"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

// disk is what each etcd of a scenario gets.
type disk struct {
	limits throttle.Limits
	sync   time.Duration // is added to each sync
	keys   int           // in the aged database
}

var (
	fewIOPS      = disk{limits: throttle.Limits{Operations: 500, Bytes: 100e6}, sync: 2 * time.Millisecond, keys: 60_000}
	lowBandwidth = disk{limits: throttle.Limits{Bytes: 2e6}, keys: 2400}
	slowSyncs    = disk{sync: 20 * time.Millisecond, keys: 2400}
)

// scenario is a load on a disk, and the kind of verdict that it must get.
type scenario struct {
	name string
	disk
	writers  int
	interval time.Duration // the mean time between a writer's puts; 0: no pause
	compacts bool          // a large compaction runs during the load
	want     string
}

// light makes ten writers send about 100 puts a second.
const light = 100 * time.Millisecond

var scenarios = []scenario{
	{name: "500 IOPS, light", disk: fewIOPS, writers: 10, interval: light, want: "enough"},
	{name: "500 IOPS, light, compacting", disk: fewIOPS, writers: 10, interval: light, compacts: true, want: "enough"},
	{name: "500 IOPS, full", disk: fewIOPS, writers: 600, want: "members"},
	{name: "2 MB/s, light", disk: lowBandwidth, writers: 10, interval: light, want: "enough"},
	{name: "2 MB/s, full", disk: lowBandwidth, writers: 96, want: "members"},
	{name: "20 ms, light", disk: slowSyncs, writers: 10, interval: light, want: "enough"},
	{name: "20 ms, full", disk: slowSyncs, writers: 96, want: "enough"},
}

type options struct {
	sheet  *floor.Sheet
	run    *regexp.Regexp
	binary string
	length time.Duration
	layout rig.Layout
}

func main() { rig.Main(nil, compare) }

func parse(args []string) (_ *options, err error) {
	o := &options{layout: rig.Layout{Start: rig.Process}}
	fs := flag.NewFlagSet("advice", flag.ContinueOnError)
	run := fs.String("run", ".", "only scenarios whose name this regular expression matches")
	fs.StringVar(&o.binary, "metaetcd", "", "the `binary` of metaetcd; by default, it is built")
	fs.DurationVar(&o.length, "for", 10*time.Second, "time of each measurement")
	o.layout.Flags(fs)
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs, "metaetcd")
	if o.length <= 0 {
		return nil, errors.New("-for must be positive")
	}
	o.run, err = regexp.Compile(*run)
	return o, err
}

func compare(ctx context.Context, args []string) error {
	o, err := parse(args)
	if err != nil {
		return err
	}
	if o.binary == "" {
		dir, err := os.MkdirTemp("", "metaetcd-bench-")
		if err != nil {
			return err
		}
		defer func() { _ = os.RemoveAll(dir) }()
		if o.binary, err = served.Build(ctx, dir); err != nil {
			return err
		}
	}
	var failures []error
	for _, s := range scenarios {
		if !o.run.MatchString(s.name) || ctx.Err() != nil {
			continue
		}
		if err := o.follow(ctx, s); err != nil {
			failures = append(failures, fmt.Errorf("%s: %w", s.name, err))
		}
	}
	return errors.Join(append(failures, ctx.Err(), o.sheet.Judge(os.Stdout))...)
}

// follow checks the verdict on one etcd, and measures what the advice recommends.
func (o *options) follow(ctx context.Context, s scenario) error {
	plain, a, err := o.measure(ctx, s, rig.Layout.Plain)
	if err != nil {
		return err
	}
	fmt.Printf("%s: %.0f puts/s, %s\n", s.name, plain, a)
	if a.Kind != s.want {
		return fmt.Errorf("the verdict is %q, but must be %q", a.Kind, s.want)
	}
	if a.Layout == nil {
		return nil
	}
	if s.limits.Operations > 0 { // the advice names a flag for this case
		if err := o.tryFlag(ctx, s, a, plain); err != nil {
			return err
		}
	}
	return o.tryMembers(ctx, s, a, plain)
}

var etcdFlag = regexp.MustCompile(`--backend-\S+`)

// tryFlag compares an etcd that has the verdict's flag with the plain etcd's throughput.
func (o *options) tryFlag(ctx context.Context, s scenario, a advice, plain float64) error {
	advised := etcdFlag.FindString(a.Verdict)
	if advised == "" {
		return errors.New("the verdict names no flag of etcd")
	}
	tuned, next, err := o.measure(ctx, s, func(l rig.Layout) (*rig.Cluster, error) {
		l.EtcdFlags = []string{advised}
		return l.Plain()
	})
	if err != nil {
		return err
	}
	fmt.Printf("  with %s: %.0f puts/s, %s\n", advised, tuned, next)
	o.sheet.Add(s.name+": the advised flag × one etcd", tuned/plain, floor.AtLeast(1))
	return nil
}

// tryMembers compares the advised layout with the plain etcd's throughput.
func (o *options) tryMembers(ctx context.Context, s scenario, a advice, plain float64) error {
	rules, err := metaetcd.ParseConfig([]byte(a.Layout.YAML))
	if err != nil {
		return err
	}
	sharded, _, err := o.measure(ctx, s, func(l rig.Layout) (*rig.Cluster, error) {
		l.Sharding, l.Placement = rules.Sharding, rules.Placement
		cluster, err := l.Meta(len(a.Layout.Members))
		if err != nil {
			return nil, err
		}
		for i, m := range a.Layout.Members {
			cluster.Members[i].Name = m.Member
		}
		return cluster, nil
	})
	if err != nil {
		return err
	}
	fmt.Printf("  with the advised members: %.0f puts/s\n", sharded)
	o.sheet.Add(s.name+": the advised members × one etcd", sharded/plain, floor.AtLeast(1.3))
	return nil
}
