//go:build linux

// Command backup measures `metaetcd backup` and `metaetcd import`, with
// random values of 2 KiB, and `metaetcd placement` on a snapshot of 2 GB. Each
// etcd and each command runs in its own process.
// The three writing "processes" are clients in this one.
//
//	make bench NAME=backup
//	make bench NAME=backup BENCH='-run memory -keys 100000'
//	make bench NAME=backup BENCH='-run backlog -backlogs 3000'
//	make bench NAME=backup BENCH='-run import'
//	make bench NAME=backup BENCH='-run placement'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/served"
)

const (
	members    = 3
	valueBytes = 2 << 10
)

type options struct {
	sheet *floor.Sheet

	run      *regexp.Regexp
	rate     int
	rounds   int
	length   time.Duration
	commit   time.Duration
	keys     []int
	backlogs []int // in MB
	binary   string
	layout   rig.Layout
	work     string // a directory for backups and temporary files
}

func main() { rig.Main(nil, measure) }

func parse(args []string) (*options, error) {
	o := &options{layout: rig.Layout{Start: rig.Process}}
	fs := flag.NewFlagSet("backup", flag.ContinueOnError)
	run := fs.String("run", ".", "a regular expression that chooses among age, throughput, memory, backlog, flapping, restore, import and placement")
	backlogs := fs.String("backlogs", "30,300", "sizes in MB for backlog, comma-separated")
	keys := fs.String("keys", "100000,1000000", "numbers of keys for memory, comma-separated; import takes the first")
	fs.IntVar(&o.rate, "rate", 2000, "writes per second for age")
	fs.IntVar(&o.rounds, "rounds", 3, "pairs of measurements for throughput, import and placement")
	fs.DurationVar(&o.length, "for", 5*time.Second, "time of each measurement; age takes four times as long, and flapping 22 times")
	fs.DurationVar(&o.commit, "commit", 10*time.Millisecond, "time that a slow disk adds to each commit")
	fs.StringVar(&o.binary, "metaetcd", "", "the command (default: build it)")
	o.layout.Flags(fs)
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs, "metaetcd")
	for text := range strings.SplitSeq(*keys, ",") {
		n, err := strconv.Atoi(text)
		if err != nil || n < keysPerTxn {
			return nil, fmt.Errorf("-keys must be numbers of at least %d", keysPerTxn)
		}
		o.keys = append(o.keys, n)
	}
	if o.rate < 1 || o.rounds < 1 || o.length <= 0 || o.commit < 0 {
		return nil, errors.New("-rate, -rounds and -for must be positive, and -commit not negative")
	}
	var err error
	if o.backlogs, err = rig.Numbers("-backlogs", *backlogs, 1); err != nil {
		return nil, err
	}
	o.run, err = regexp.Compile(*run)
	return o, err
}

func measure(ctx context.Context, args []string) (err error) {
	o, err := parse(args)
	if err != nil {
		return err
	}
	if o.work, err = os.MkdirTemp(o.layout.Dir, "metaetcd-bench-"); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(o.work)) }()
	if o.binary == "" {
		if o.binary, err = served.Build(ctx, o.work); err != nil {
			return err
		}
	}
	for _, m := range []struct {
		name string
		run  func(context.Context) error
	}{
		{"age", o.age},
		{"throughput", o.throughput},
		{"memory", o.memory},
		{"backlog", o.backlog},
		{"flapping", o.flapping},
		{"restore", o.putBack},
		{"import", o.importTime},
		{"placement", o.placement},
	} {
		if !o.run.MatchString(m.name) {
			continue
		}
		if err := m.run(ctx); err != nil {
			return fmt.Errorf("%s: %w", m.name, err)
		}
	}
	return o.sheet.Judge(os.Stdout)
}

// value returns a value that does not compress.
func value() string { return load.Value(valueBytes) }
