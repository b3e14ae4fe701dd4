//go:build linux

// Command bench measures three kube-apiservers on three stores: one etcd, four
// etcds with --etcd-servers-overrides, and a meta cluster of four members.
//
// Every etcd is a process with a throttled disk, and every store gets the same
// API server binary, writers and requests. Each store first takes a light load
// without the throttle, for its latency. Then the writers saturate it with a
// mix of node leases, pods and events, and again with mostly pods.
//
// With -flood it instead saturates only the etcd that has the events, and measures
// lease renewals beside that. With -advice it tests the verdicts of `metaetcd
// placement` on three loads, and compares the layout that it advises with others.
// With -lists it measures consistent lists of a quiet resource beside the light load.
//
// It needs Linux, root and cgroup v1 or v2.
//
//	make bench NAME=kube
//	make bench NAME=kube BENCH='-stock -bps 500000' KUBE_BIN=DIR
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"time"

	"github.com/go-logr/logr"
	"k8s.io/klog/v2"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
	"github.com/metaetcd/metaetcd/tests/kubernetes/controlplane"
)

const servers = 3

type options struct {
	sheet *floor.Sheet

	binaries   controlplane.Binaries
	stock      bool
	floods     bool
	advises    bool
	lists      bool
	apiserver  string // the binary
	stores     *regexp.Regexp
	writers    int
	namespaces int
	limits     throttle.Limits
	light      time.Duration
	warmup     time.Duration
	duration   time.Duration
	layout     rig.Layout
	keepLogs   string // a directory; empty: none
}

func main() { rig.Main(nil, bench) }

func parse(args []string) (o *options, err error) {
	o = &options{layout: rig.Layout{Start: rig.Process}}
	fs := flag.NewFlagSet("bench", flag.ContinueOnError)
	o.binaries.Flags(fs)
	fs.BoolVar(&o.stock, "stock", false, "use Kubernetes' own kube-apiserver, and metaetcd serve for the meta cluster")
	fs.BoolVar(&o.floods, "flood", false, "measure lease renewals while events saturate their disk")
	fs.BoolVar(&o.advises, "advice", false, "test the verdicts of metaetcd placement, and compare its layout with others")
	fs.BoolVar(&o.lists, "lists", false, "measure consistent lists of a quiet resource beside writes to others")
	run := fs.String("run", ".", "only stores whose name this regular expression matches")
	fs.IntVar(&o.writers, "writers", 512, "concurrent writers over all API servers; half as many with mostly pods")
	fs.IntVar(&o.namespaces, "namespaces", 128, "namespaces of pods and events")
	fs.Int64Var(&o.limits.Bytes, "bps", 320_000, "bytes per second that each etcd may write; 0: any")
	fs.Int64Var(&o.limits.Operations, "iops", 0, "write operations per second of each etcd; 0: any")
	fs.DurationVar(&o.light, "light", 3*time.Second, "time of the light load")
	fs.DurationVar(&o.warmup, "warmup", 5*time.Second, "time of each heavy load before its measurement")
	fs.DurationVar(&o.duration, "duration", 20*time.Second, "time of each measurement")
	o.layout.Flags(fs)
	fs.StringVar(&o.keepLogs, "logs", "", "keep the servers' output in this `directory`")
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs, "metaetcd", "linked", "kube-bin", "logs", "advice", "lists")
	if o.stores, err = regexp.Compile(*run); err != nil {
		return nil, fmt.Errorf("-run: %w", err)
	}
	if o.writers < servers || o.namespaces < 1 || min(o.light, o.warmup, o.duration) <= 0 || min(o.limits.Bytes, o.limits.Operations) < 0 {
		return nil, fmt.Errorf("-writers must be at least %d, -namespaces and times must be positive, and limits must not be negative", servers)
	}
	if (o.floods && o.advises) || (o.lists && (o.floods || o.advises)) {
		return nil, errors.New("-flood, -advice and -lists exclude each other")
	}
	if o.binaries.Metaetcd == "" || (o.binaries.Linked == "" && !o.stock) {
		return nil, errors.New("needs binaries: run make bench NAME=kube")
	}
	if o.apiserver = o.binaries.Linked; o.stock {
		o.apiserver, err = o.binaries.Stock("kube-apiserver")
	}
	return o, err
}

func bench(ctx context.Context, args []string) error {
	o, err := parse(args)
	if err != nil {
		return err
	}
	klog.SetLogger(logr.Discard())
	disks, err := throttle.New(o.layout.Dir, throttle.Limits{})
	if err != nil {
		return err
	}
	o.layout.Cgroup = func(etcd string) (string, error) {
		if o.floods && !holdsEvents(etcd) {
			return "", nil
		}
		return disks.Group(etcd)
	}
	if o.advises {
		return errors.Join(o.followAdvice(ctx, disks), o.sheet.Judge(os.Stdout))
	}
	if o.lists {
		return errors.Join(o.compareLists(ctx, disks), o.sheet.Judge(os.Stdout))
	}
	o.printTitle()
	var results []*result
	for _, s := range stores {
		if !o.stores.MatchString(s.name) {
			continue
		}
		r, err := o.measure(ctx, s, disks)
		if err != nil {
			return fmt.Errorf("%s: %w", s.name, err)
		}
		if !o.floods {
			r.print()
		}
		results = append(results, r)
	}
	if len(results) == 0 {
		return errors.New("-run matches no store")
	}
	if !o.floods {
		printLatencies(results)
		printRatios(results, o.sheet)
	}
	return o.sheet.Judge(os.Stdout)
}
