// Command serve compares a plain etcd, a meta cluster through the library, and a
// meta cluster through `metaetcd serve` without and with authentication. Each
// setup has its own servers, each server runs in its own process, and the
// setups are measured in turn. Further rows compare the leases of a user who is
// not root with root's.
//
// With -deployed, it compares three nodes with an etcd of three servers, over TLS.
//
//	make bench NAME=serve
//	make bench NAME=serve BENCH='-run "put|get" -rounds 9 -round 2s'
//	make bench NAME=serve BENCH=-deployed
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

type options struct {
	sheet *floor.Sheet

	run     *regexp.Regexp
	members int
	rounds  int
	round   time.Duration
	layout  rig.Layout

	authToken, other string
	deployed         bool
}

func main() { rig.Main(nil, compare) }

func parse(args []string) (o *options, err error) {
	o = &options{layout: rig.Layout{Start: rig.Process}}
	fs := flag.NewFlagSet("serve", flag.ContinueOnError)
	run := fs.String("run", ".", "only rows whose name this regular expression matches")
	fs.IntVar(&o.members, "members", 3, "members of each meta cluster")
	fs.IntVar(&o.rounds, "rounds", 5, "measured rounds of each row")
	fs.DurationVar(&o.round, "round", time.Second, "length of a round")
	o.layout.Flags(fs)
	fs.StringVar(&o.authToken, "auth-token", "simple", "--auth-token of the server with authentication")
	fs.StringVar(&o.other, "other", "", "another metaetcd binary to compare, such as an earlier release; with -deployed, the nodes run it")
	fs.BoolVar(&o.deployed, "deployed", false, "compare the shipped three nodes with an etcd of three servers, over TLS")
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs, "deployed")
	if o.deployed && o.members != 3 {
		return nil, errors.New("-deployed excludes -members")
	}
	if o.members < 1 || o.rounds < 1 || o.round <= 0 {
		return nil, errors.New("-members, -rounds and -round must be positive")
	}
	o.run, err = regexp.Compile(*run)
	return o, err
}

const (
	prefix    = "/bench/"
	keyCount  = 10_000
	listSize  = 1_000
	valueSize = 256
)

// random has a fixed seed, so that runs can be compared.
var random = seed.New(1)

func key(i int) string { return fmt.Sprintf("%s%06d", prefix, i) }

var rows = []struct {
	name    string
	workers int
	op      func(ctx context.Context, kv clientv3.KV) error
	floor   floor.Floor // of serve's rate, as a multiple of the plain etcd's
}{
	{"put, 1 writer", 1, put, floor.AtLeast(0.27)},
	{"put, 128 writers", 128, put, floor.AtLeast(0.5)},
	{"get, 1 reader", 1, get, floor.AtLeast(0.31)},
	{"get, 128 readers", 128, get, floor.AtLeast(0.5)},
	{"list of 1,000, 16 readers", 16, list, floor.AtLeast(0.42)},
}

func loadKeys(ctx context.Context, kv clientv3.KV) error {
	return load.Each(ctx, 64, keyCount, func(ctx context.Context, i int) error {
		_, err := kv.Put(ctx, key(i), strings.Repeat("v", valueSize))
		return err
	})
}

func put(ctx context.Context, kv clientv3.KV) error {
	_, err := kv.Put(ctx, key(random.IntN(keyCount)), strings.Repeat("v", valueSize))
	return err
}

func get(ctx context.Context, kv clientv3.KV) error {
	_, err := kv.Get(ctx, key(random.IntN(keyCount)))
	return err
}

func list(ctx context.Context, kv clientv3.KV) error {
	from := random.IntN(keyCount - listSize)
	_, err := kv.Get(ctx, key(from), clientv3.WithRange(key(from+listSize)))
	return err
}

const format = "%-26s  %-14s %8s %9s %9s %9s %11s %9s\n"

func compare(ctx context.Context, args []string) (err error) {
	o, err := parse(args)
	if err != nil {
		return err
	}
	if o.deployed {
		return o.compareDeployed(ctx)
	}
	setups, stop, err := o.open(ctx)
	defer func() { err = errors.Join(err, stop()) }()
	if err != nil {
		return err
	}
	var names []string
	for _, w := range setups {
		names = append(names, w.name)
		if err := loadKeys(ctx, w.kv); err != nil {
			return fmt.Errorf("%s: load keys: %w", w.name, err)
		}
	}
	fmt.Printf("%d processors, %s, %d members, %d-byte values, %d rounds of %s\n\n", runtime.NumCPU(), runtime.Version(), o.members, valueSize, o.rounds, o.round)
	fmt.Printf(format, "", "", "per s", "p50", "p99", "to plain", "to library", "to serve")
	for _, row := range rows {
		if !o.run.MatchString(row.name) {
			continue
		}
		results, err := o.measure(ctx, names, row.workers, func(ctx context.Context, i int) error {
			return row.op(ctx, setups[i].kv)
		})
		if err != nil {
			return fmt.Errorf("%s: %w", row.name, err)
		}
		name := row.name
		for i, w := range setups {
			to := func(setup int) string { return fmt.Sprintf("%.2f", ratio(results[i], results[setup])) }
			fmt.Printf(format, name, w.name, fmt.Sprintf("%.0f", results[i].Rate()),
				latency(results[i], 0.5), latency(results[i], 0.99), to(setupPlain), to(setupLibrary), to(setupServe))
			name = ""
		}
		o.sheet.Add(row.name+": serve × one etcd", ratio(results[setupServe], results[setupPlain]), row.floor)
		o.sheet.Add(row.name+": with authentication × without", ratio(results[setupAuth], results[setupServe]), floor.AtLeast(0.8))
	}
	if err := o.compareLeases(ctx, setups[setupAuth].auth); err != nil {
		return err
	}
	return o.sheet.Judge(os.Stdout)
}

// measure runs the named setups in turn, after one warm-up round each. op gets
// the index of the setup.
func (o *options) measure(ctx context.Context, setups []string, workers int, op load.Op) ([]load.Rounds, error) {
	return load.Alternate(len(setups), o.rounds, func(at int) (*load.Result, error) {
		r, err := load.Run(ctx, workers, o.round, func(ctx context.Context, _ int) error { return op(ctx, at) })
		if err != nil {
			return nil, fmt.Errorf("%s: %w", setups[at], err)
		}
		return r, nil
	})
}

func latency(rounds load.Rounds, q float64) string { return rig.Short(rounds.Latency(q)) }

// ratio returns the ratio of the median rates.
func ratio(of, to load.Rounds) float64 { return of.Rate() / to.Rate() }
