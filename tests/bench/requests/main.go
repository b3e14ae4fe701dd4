//go:build linux

// Command requests measures each kind of request, small and large, on a plain etcd, through
// the library and through `metaetcd serve`. One caller sends one request at a time, and a
// second client writes the keys that the request needs. Each server has its own process,
// and keeps its data in a tmpfs, because the CPU time of a disk's syncs would hide the rest.
//
// A request's CPU time is that of all processes on its side, including their idle work. The
// table also counts the gRPC messages that etcd's client and the library send, and the
// longest chain of messages in which each was sent after the previous one was answered.
// These are the round trips, which background work can raise a little.
//
// In a distant row, each operation has a newly started client that is 10 ms from every
// etcd, so its time shows what it waits for. Distant rows leave out serve.
//
//	make bench NAME=requests
//	make bench NAME=requests BENCH='-run "Grant|Revoke" -serve=false'
//	make bench NAME=requests BENCH='-run "^Grant" -round 5s -profile /tmp/cpu.pprof'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"time"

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
	serve   bool
	profile string
	layout  rig.Layout
}

func main() { rig.Main(nil, compare) }

func parse(args []string) (o *options, err error) {
	o = &options{layout: rig.Layout{Start: rig.Process}}
	fs := flag.NewFlagSet("requests", flag.ContinueOnError)
	run := fs.String("run", ".", "only rows whose name this regular expression matches")
	fs.IntVar(&o.members, "members", 3, "members of the meta cluster")
	fs.IntVar(&o.rounds, "rounds", 3, "measured rounds of each row")
	fs.DurationVar(&o.round, "round", 250*time.Millisecond, "length of a round, which has at least one operation")
	fs.BoolVar(&o.serve, "serve", true, "also build and measure metaetcd serve")
	fs.StringVar(&o.profile, "profile", "", "compare nothing, and write a CPU profile of the library and its etcds to this file")
	fs.StringVar(&o.layout.Dir, "dir", "/dev/shm", "where all etcds keep their data: a tmpfs")
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.layout.CoordinatorDir = o.layout.Dir
	o.sheet = floor.NewSheet(fs)
	if o.members < 1 || o.rounds < 1 || o.round <= 0 {
		return nil, errors.New("-members, -rounds and -round must be positive")
	}
	if o.profile != "" {
		o.layout.Start = rig.Embed
		o.serve = false
	}
	o.run, err = regexp.Compile(*run)
	return o, err
}

const format = "%-44s %8s %8s %8s %6s   %7s %7s %8s %6s   %7s %7s\n"

func compare(ctx context.Context, args []string) (err error) {
	o, err := parse(args)
	if err != nil {
		return err
	}
	var stops stack
	defer func() { err = errors.Join(err, stops.run()) }()
	sides, err := o.open(ctx, &stops)
	if err != nil {
		return err
	}
	if o.profile != "" {
		return o.writeProfile(ctx, sides.library)
	}
	fmt.Printf("%d processors, %s, %d members, %d rounds of %s\n\n", runtime.NumCPU(), runtime.Version(), o.members, o.rounds, o.round)
	fmt.Printf(format, "", "etcd:", "", "", "", "library", "× etcd:", "count:", "", "serve", "× etcd:")
	fmt.Printf(format, "", "CPU", "time", "messages", "trips", "CPU", "time", "messages", "trips", "CPU", "time")
	for _, r := range o.rows() {
		if err := o.compareRow(ctx, sides, r); err != nil {
			return fmt.Errorf("%s: %w", r.name, err)
		}
	}
	return o.sheet.Judge(os.Stdout)
}

// rows returns the rows that -run selects.
func (o *options) rows() (selected []row) {
	for _, r := range allRows() {
		if o.run.MatchString(r.name) {
			selected = append(selected, r)
		}
	}
	return selected
}

func (o *options) writeProfile(ctx context.Context, s *site) (err error) {
	stop, err := load.ProfileCPU(o.profile)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stop()) }()
	for _, r := range o.rows() {
		if r.serveOnly {
			continue
		}
		m := &meter{row: r, site: s}
		if _, err := m.round(ctx, o.round); err != nil {
			return fmt.Errorf("%s: %w", r.name, err)
		}
		fmt.Printf("%s: %.0f operations\n", r.name, m.ops)
	}
	return nil
}

// compareRow measures a row on the sides in turn, and prints it.
func (o *options) compareRow(ctx context.Context, s sides, r row) error {
	plain := &meter{row: r, site: s.plain}
	library := &meter{row: r, site: s.library}
	serve := &meter{row: r, site: s.serve}
	meters := []*meter{plain}
	if !r.serveOnly {
		meters = append(meters, library)
	}
	if o.serve && !r.distant {
		meters = append(meters, serve)
	}
	results, err := load.Alternate(len(meters), o.rounds, func(i int) (*load.Result, error) { return meters[i].round(ctx, o.round) })
	if err != nil {
		return err
	}
	for i, m := range meters {
		m.rounds = results[i]
	}

	fmt.Printf(format, r.name,
		rig.Short(time.Duration(plain.rounds.Median(cpuOfEach))), rig.Short(time.Duration(plain.rounds.Median(timeOfEach))),
		plain.cell(plain.messages/plain.ops), plain.cell(plain.trips/plain.ops),
		library.cell(library.ratio(plain, cpuOfEach)), library.cell(library.ratio(plain, timeOfEach)),
		library.cell(library.messages/library.ops), library.cell(library.trips/library.ops),
		serve.cell(serve.ratio(plain, cpuOfEach)), serve.cell(serve.ratio(plain, timeOfEach)))
	o.sheet.Add(r.name+": CPU × etcd's", library.ratio(plain, cpuOfEach), r.cpu)
	o.sheet.Add(r.name+": time × etcd's", library.ratio(plain, timeOfEach), r.time)
	return nil
}
