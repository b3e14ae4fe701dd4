//go:build linux

// Command capacity takes a meta cluster with Kubernetes-shaped data through
// every operation whose work grows with the data, beside a writer and periodic
// compactions. A plain etcd then writes and lists the same keys. Each etcd and
// each command runs in its own process.
//
//	make bench NAME=capacity
//	make bench NAME=capacity BENCH='-deployed -run all/'
//
// With -state, the data stays, and the next run skips the steps that are done:
//
//	make bench NAME=capacity BENCH='-keys 3000000 -state /data/capacity -run all/load'
//	make bench NAME=capacity BENCH='-keys 3000000 -state /data/capacity'
package main

import (
	"context"
	"crypto/tls"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/served"
)

type options struct {
	sheet *floor.Sheet

	run        *regexp.Regexp
	keys       int
	perRequest int
	members    int
	compaction time.Duration
	binary     string
	dir        string
	stateDir   string
	spareDisk  float64 // in GB
	maxMemory  float64 // in GB

	deployed    bool
	certificate rig.Certificate // if deployed
	tls         *tls.Config     // of clients, if deployed
}

func main() { rig.Main(nil, measure) }

func parse(args []string) (*options, error) {
	o := &options{}
	fs := flag.NewFlagSet("capacity", flag.ContinueOnError)
	run := fs.String("run", ".", "a regular expression that chooses steps, such as tenth/load or all/restore")
	fs.IntVar(&o.keys, "keys", 480_000, "number of keys, whose mean size is 4.2 kB")
	fs.IntVar(&o.perRequest, "keys-per-request", 1, "let the step load write up to this many keys in one transaction, which is faster")
	fs.IntVar(&o.members, "members", 3, "number of members at first; each has a quota of 8 GiB")
	fs.BoolVar(&o.deployed, "deployed", false, "use TLS, and three servers per cluster")
	fs.DurationVar(&o.compaction, "compaction", 5*time.Minute, "time between compactions")
	fs.StringVar(&o.binary, "metaetcd", "", "the command (default: build it)")
	fs.StringVar(&o.dir, "dir", os.TempDir(), "where the data goes without -state: a disk")
	fs.StringVar(&o.stateDir, "state", "", "a directory that keeps the data and the results for the next run; delete it afterwards")
	fs.Float64Var(&o.spareDisk, "spare-disk", 1, "stop when the disk has fewer GB left")
	fs.Float64Var(&o.maxMemory, "max-memory", 14, "stop when the servers and a command together take more GB")
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs, "metaetcd", "state", "spare-disk", "max-memory")
	if o.keys < 10*cycle || o.perRequest < 1 || o.members < 3 || o.compaction <= 0 {
		return nil, fmt.Errorf("-keys must be at least %d, -members at least 3, and -compaction and -keys-per-request positive", 10*cycle)
	}
	var err error
	o.run, err = regexp.Compile(*run)
	return o, err
}

func measure(ctx context.Context, args []string) (err error) {
	o, err := parse(args)
	if err != nil {
		return err
	}
	if o.stateDir == "" {
		if o.stateDir, err = os.MkdirTemp(o.dir, "metaetcd-bench-"); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, os.RemoveAll(o.stateDir)) }()
	}
	if o.stateDir, err = filepath.Abs(o.stateDir); err != nil {
		return err
	}
	if o.deployed {
		if o.certificate, err = rig.NewCertificate(filepath.Join(o.stateDir, "pki")); err != nil {
			return err
		}
		if o.tls, err = o.certificate.Info().ClientConfig(); err != nil {
			return err
		}
	}
	tenth, err := o.openSite("tenth", o.keys/10)
	if err != nil {
		return err
	}
	all, err := o.openSite("all", o.keys)
	if err != nil {
		return err
	}
	if o.binary == "" {
		if o.binary, err = served.Build(ctx, o.stateDir); err != nil {
			return err
		}
	}
	if err := tenth.runSteps(ctx, smallSteps); err != nil {
		return err
	}
	if err := all.runSteps(ctx, steps); err != nil {
		return err
	}
	return o.report(os.Stdout, tenth, all)
}
