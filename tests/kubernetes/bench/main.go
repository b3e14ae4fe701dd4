// Command bench compares an API server's storage operations on a plain etcd and
// on a meta cluster. It uses the workloads and pods of
// k8s.io/apiserver/pkg/storage/testing/store_benchmarks.go, through etcd3 and,
// for watches, the watch cache. The sides run in alternating rounds. Each row
// shows the median, minimum and maximum of the ratios between adjacent rounds.
//
//	make bench NAME=kubernetes
//	make bench NAME=kubernetes BENCH='-run list -rounds 9'
//	make bench NAME=kubernetes BENCH='-run "Update, 64" -side meta -cpuprofile /tmp/cpu.pprof'
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"runtime"
	"time"

	"github.com/go-logr/logr"
	"go.etcd.io/etcd/api/v3/version"
	"k8s.io/klog/v2"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// options holds the command-line flags.
type options struct {
	rig.Comparison
	pods  int
	sheet *floor.Sheet
	table rig.Table
}

func main() { rig.Main(nil, bench) }

func parse(args []string) (*options, error) {
	o := &options{}
	fs := flag.NewFlagSet("bench", flag.ContinueOnError)
	o.Flags(fs, 3*time.Second)
	fs.IntVar(&o.pods, "pods", 10_000, "number of pods to load first")
	if err := o.Parse(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs)
	if o.pods < namespaces {
		return nil, fmt.Errorf("-pods must be at least %d", namespaces)
	}
	return o, nil
}

// bench starts both sides, loads the same pods and runs the benchmarks.
func bench(ctx context.Context, args []string) (err error) {
	o, err := parse(args)
	if err != nil {
		return err
	}
	klog.SetLogger(logr.Discard())
	var plain, meta *side
	if o.Sides != rig.Meta {
		if plain, err = open(ctx, o, rig.Layout.Plain); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, plain.close()) }()
	}
	if o.Sides != rig.Plain {
		if meta, err = open(ctx, o, func(l rig.Layout) (*rig.Cluster, error) { return l.Meta(o.Members) }); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, meta.close()) }()
	}
	stop, err := o.Profiles.Start()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stop()) }()

	fmt.Printf("%d processors, %s, etcd %s; %d members; %d pods of %d bytes; %d rounds of %s\n\n",
		runtime.NumCPU(), runtime.Version(), version.Version, o.Members, o.pods, cmp.Or(plain, meta).podBytes(), o.Rounds, o.Duration)
	for _, t := range tests {
		if !o.Run.MatchString(t.name) {
			continue
		}
		if err := compare(ctx, o, t, plain, meta); err != nil {
			return fmt.Errorf("%s: %w", t.name, err)
		}
	}
	return o.sheet.Judge(os.Stdout)
}
