// Command reshard measures what callers notice of a move. Three members are filled
// with keys of 2 KiB, and two processes then overwrite them at a steady rate.
//
// A mover in a process of its own adds a fourth member. That shows the longest
// put, the bytes that move and the mover's memory, for each number of keys. With
// the last number, a second move adds a fifth member, and shows the highest rate
// of puts during the copy, and a paged list while the members hold strays.
//
//	make bench NAME=reshard
//	make bench NAME=reshard BENCH='-keys 1000000 -rate 32'
//	make bench NAME=reshard BENCH='-keys 20000 -once -distance 150ms'
//	make bench NAME=reshard BENCH='-keys 20000 -once -leases 100000'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"time"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	members = 3
	// baseline is how long the steady load runs before a move.
	baseline = 3 * time.Second
)

type options struct {
	sheet *floor.Sheet

	keys   []int
	writes int
	rate   int64 // bytes per second
	leases int
	once   bool
	// distance is the round trip of the mover's requests.
	distance time.Duration
	layout   rig.Layout
}

var roles = map[string]rig.Role{roleMover: moverRole}

func main() { rig.Main(roles, measure) }

func parse(args []string) (*options, error) {
	o := &options{layout: rig.Layout{Start: rig.Process}}
	fs := flag.NewFlagSet("reshard", flag.ContinueOnError)
	keys := fs.String("keys", "20000,200000", "numbers of keys")
	fs.IntVar(&o.writes, "writes", 1000, "puts per second of the steady load")
	fs.Int64Var(&o.rate, "rate", 8, "the moves' limit, in MiB per second")
	fs.IntVar(&o.leases, "leases", 0, "leases to grant before the moves")
	fs.DurationVar(&o.distance, "distance", 0, "delay that is added to each request of the mover")
	fs.BoolVar(&o.once, "once", false, "leave out the second move")
	o.layout.Flags(fs)
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs)
	if o.writes <= 0 || o.rate <= 0 {
		return nil, errors.New("-writes and -rate must be positive")
	}
	if o.leases < 0 || o.distance < 0 {
		return nil, errors.New("-leases and -distance must not be negative")
	}
	o.rate <<= 20
	var err error
	o.keys, err = rig.Numbers("keys", *keys, 1)
	return o, err
}

func measure(ctx context.Context, args []string) error {
	o, err := parse(args)
	if err != nil {
		return err
	}
	for i, keys := range o.keys {
		if err := o.round(ctx, keys, i == len(o.keys)-1 && !o.once); err != nil {
			return fmt.Errorf("%d keys: %w", keys, err)
		}
	}
	return o.sheet.Judge(os.Stdout)
}

// round starts new servers, and moves keys once or twice.
func (o *options) round(ctx context.Context, keys int, twice bool) (err error) {
	cluster, err := o.layout.Meta(members + 2)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	target, spares := cluster.Target, cluster.Members[members:]
	target.Members = target.Members[:members]
	c, err := openCallers(ctx, target, keys)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.close()) }()
	if err := c.grant(ctx, o.leases); err != nil {
		return err
	}
	c.startSteady(ctx, o.writes)
	cfg := moverConfig{Target: target, Spare: spares[0], Rate: o.rate, Distance: o.distance}
	if err := o.pauses(ctx, c, cfg); err != nil || !twice {
		return err
	}
	cfg.Spare = spares[1]
	return o.slowdown(ctx, c, cfg)
}

// pauses measures a move under the steady load alone.
func (o *options) pauses(ctx context.Context, c *callers, cfg moverConfig) error {
	select {
	case <-time.After(baseline):
	case <-ctx.Done():
	}
	before, began := c.takeSteady(), time.Now()
	moved, err := moveInChild(cfg)
	if err != nil {
		return err
	}
	during, took := c.takeSteady(), time.Since(began)
	ideal := float64(c.keys*(len(key(0))+valueBytes)) / (members + 1)
	fmt.Printf("%d keys, %d to %d members in %.1f s, under %.0f puts per second\n", c.keys, members, members+1, took.Seconds(), float64(during.puts)/took.Seconds())
	fmt.Printf("  longest put        %6d ms  (%d ms before)\n", during.longest.Milliseconds(), before.longest.Milliseconds())
	fmt.Printf("  freezes            %6d, together %d ms\n", moved.Freezes, moved.Frozen.Milliseconds())
	fmt.Printf("  its keys           %6.2f × the ideal share\n", float64(moved.Planned)/ideal)
	fmt.Printf("  copied             %6.2f × the ideal share, with the keys that changed meanwhile\n", float64(moved.Copied)/ideal)
	fmt.Printf("  mover's live heap  %6.1f MiB at most\n", float64(moved.Heap)/(1<<20))

	name := fmt.Sprintf("%d keys: ", c.keys)
	o.sheet.Add(name+"longest put, s", during.longest.Seconds(), floor.AtMost(1))
	o.sheet.Add(name+"keys that move, × the ideal share", float64(moved.Planned)/ideal, floor.AtMost(1.1))
	o.sheet.Add(name+"bytes copied, × the ideal share", float64(moved.Copied)/ideal, floor.AtMost(1.3))
	o.sheet.Add(name+"mover's live heap, MiB", float64(moved.Heap)/(1<<20), floor.AtMost(20))
	return nil
}

// slowdown compares puts and lists during a move with those before it.
func (o *options) slowdown(ctx context.Context, c *callers, cfg moverConfig) error {
	probes := []struct {
		phase metaetcd.Phase
		what  string
		run   func(context.Context) (float64, error)
		floor floor.Floor // of the ratio to before
	}{
		{metaetcd.PhaseCopying, "puts per second", c.saturate, floor.AtLeast(0.7)},
		{metaetcd.PhaseVerifying, "ms for a paged list", c.list, floor.AtMost(3)},
		{metaetcd.PhasePurging, "ms for a paged list", c.list, floor.AtMost(3)},
	}
	before := map[string]float64{}
	for _, p := range probes[:2] {
		var err error
		if before[p.what], err = p.run(ctx); err != nil {
			return err
		}
	}
	fmt.Printf("%d keys, %d to %d members\n", c.keys, members+1, members+2)
	m := startMove(ctx, cfg)
	defer m.stop()
	for _, p := range probes {
		if !m.reach(p.phase) {
			return errors.Join(fmt.Errorf("the move ended before it was seen %s: lower -rate", p.phase), m.wait())
		}
		got, err := p.run(ctx)
		if err != nil {
			return err
		}
		fmt.Printf("  while %-12s %6.0f %s, %.2f × before (it ended while %s)\n", p.phase, got, p.what, got/before[p.what], m.phase())
		o.sheet.Add(fmt.Sprintf("%s while %s, × before", p.what, p.phase), got/before[p.what], p.floor)
	}
	return m.wait()
}
