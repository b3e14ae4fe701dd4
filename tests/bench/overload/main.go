//go:build linux

// Command overload measures what one badly behaved client does to a quiet one, on
// a plain etcd and through `metaetcd serve` with two members. Both clients' keys are
// on the same member, unless the noisy one's member hangs. A plain etcd has no such
// case, so there it serves those requests.
//
// The quiet client's requests start on a schedule and are timed from then. Each
// etcd, the server and the noisy client have a process of their own. The server runs
// in a cgroup with a memory limit, which needs root.
//
// It then measures goodput: the puts that are acknowledged within their deadline,
// while ten times as many arrive as a slow member can take.
//
// With -tenants, it runs the loads on the shipped three nodes and on an etcd of three
// servers, over TLS. Two kube-apiservers share either, and the quiet client uses one.
//
//	make bench NAME=overload
//	make bench NAME=overload BENCH='-run lists -memory 0 -commit 10ms'
//	make bench NAME=overload BENCH=-tenants
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"sync"
	"text/tabwriter"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/served"
	"github.com/metaetcd/metaetcd/tests/internal/threehosts"
)

const mib = 1 << 20

type options struct {
	sheet *floor.Sheet

	binary         string
	tenants        bool
	memory         int64 // in MiB
	commit, length time.Duration
	run            *regexp.Regexp
	layout         rig.Layout
}

var roles = map[string]rig.Role{roleNoisy: noisyRole}

func main() { rig.Main(roles, compare) }

func parse(args []string) (*options, error) {
	o := &options{}
	fs := flag.NewFlagSet("overload", flag.ContinueOnError)
	run := fs.String("run", ".", "only rows whose name this regular expression matches")
	fs.StringVar(&o.binary, "binary", "", "the metaetcd command to measure (default: this checkout's)")
	fs.BoolVar(&o.tenants, "tenants", false, "measure through kube-apiserver, which must be in PATH, with TLS and three servers per cluster")
	fs.Int64Var(&o.memory, "memory", 512, "memory limit of the server in MiB; 0: none")
	fs.DurationVar(&o.commit, "commit", 0, "time that the members and the plain etcd add to each commit")
	fs.DurationVar(&o.length, "for", 4*time.Second, "time of each measurement; five times as long for idle loads, unless -tenants")
	o.layout.Flags(fs)
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs, "binary", "for", "tenants")
	if o.length < time.Second || o.commit < 0 || o.memory < 0 {
		return nil, errors.New("-for must be at least 1s, and -commit and -memory not negative")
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
	if o.binary == "" {
		dir, err := os.MkdirTemp("", "metaetcd-overload-")
		if err != nil {
			return err
		}
		defer func() { _ = os.RemoveAll(dir) }()
		if o.binary, err = served.Build(ctx, dir); err != nil {
			return err
		}
	}
	if o.tenants {
		return errors.Join(o.compareTenants(ctx), o.sheet.Judge(os.Stdout))
	}
	return errors.Join(o.compareLoads(ctx), o.compareGoodput(ctx), o.sheet.Judge(os.Stdout))
}

// compareLoads goes on after an error, such as a server that was killed.
func (o *options) compareLoads(ctx context.Context) error {
	out := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	fmt.Fprintln(out, "load\tquiet client\tp99 in ms: etcd\tserve\tpeak MiB: etcd\tmembers\tserve")
	var errs []error
	for _, l := range loads {
		if !o.run.MatchString(l.name) || ctx.Err() != nil {
			continue
		}
		plain, err := o.measure(ctx, l, (*site).startPlain)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s, plain etcd: %w", l.name, err))
			continue
		}
		meta, err := o.measure(ctx, l, (*site).startServe)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s, serve: %w", l.name, err))
			continue
		}
		fmt.Fprintf(out, "%s\t%s\t%.1f\t%.1f\t%d\t%d\t%d\n", l.name, l.probe.name,
			plain.p99.Seconds()*1000, meta.p99.Seconds()*1000, plain.etcds/mib, meta.etcds/mib, meta.serve/mib)
		o.sheet.Add(l.name+": p99 × etcd", meta.p99.Seconds()/plain.p99.Seconds(), l.p99)
		o.sheet.Add(l.name+": members' memory × etcd", float64(meta.etcds)/float64(plain.etcds), l.memory)
	}
	return errors.Join(append(errs, ctx.Err(), out.Flush())...)
}

// idleFactor lengthens the measurement of an idle load. Beside it, both sides' p99 is
// a few milliseconds, which one stall of the machine would otherwise multiply.
const idleFactor = 5

// result is the outcome of one load on one side.
type result struct {
	p99          time.Duration
	etcds, serve int64 // their peak memory
}

func (o *options) measure(ctx context.Context, l load, start func(*site, context.Context) error) (r result, err error) {
	s := &site{options: *o}
	defer func() { err = errors.Join(err, s.stop()) }()
	if err := start(s, ctx); err != nil {
		return r, err
	}
	quiet, err := rig.Dial(ctx, s.endpoint)
	if err != nil {
		return r, err
	}
	defer quiet.Close()
	if err := l.prepare(ctx, quiet); err != nil {
		return r, err
	}
	before, err := medianPut(ctx, quiet)
	if err != nil {
		return r, err
	}
	thaw := func() error { return nil }
	if l.hangs && s.serve != nil {
		if err := s.etcds[1].Freeze(); err != nil {
			return r, err
		}
		thaw = s.etcds[1].Thaw
		s.cleanup = append(s.cleanup, thaw)
	}
	noisy, err := rig.Spawn(roleNoisy, noisyConfig{Load: l.name, Login: threehosts.Login{Endpoints: []string{s.endpoint}}})
	if err != nil {
		return r, err
	}
	stopNoisy := sync.OnceValue(noisy.Stop)
	s.cleanup = append(s.cleanup, stopNoisy)
	length := o.length
	if l.idle {
		length *= idleFactor
	}
	if r.p99, err = l.probe.p99(ctx, quiet, length, probeRate); err != nil {
		return r, err
	}
	r.etcds, r.serve, err = s.peakMemory()
	if err = errors.Join(err, stopNoisy(), thaw()); err != nil || s.serve == nil {
		return r, err
	}
	time.Sleep(recovery)
	after, err := medianPut(ctx, quiet)
	o.sheet.Add(l.name+": median put 2 s later × before", after.Seconds()/before.Seconds(), floor.AtMost(2))
	return r, err
}
