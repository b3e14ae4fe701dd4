// Command away measures requests to healthy members while other members are
// unavailable. For each kind of request it prints the throughput, the latency
// and the longest stall. Each etcd runs in its own process. Keys are sharded by
// their first segment, and the measured requests use only keys on the healthy
// members.
//
//	make bench NAME=away
//	make bench NAME=away BENCH='-members 4 -away 1,2,3 -for 60s'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"text/tabwriter"
	"time"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

type options struct {
	sheet *floor.Sheet

	members int
	away    []int
	length  time.Duration
	layout  rig.Layout
}

func main() { rig.Main(nil, measure) }

func parse(args []string) (*options, error) {
	o := &options{layout: rig.Layout{Start: rig.Process}}
	fs := flag.NewFlagSet("away", flag.ContinueOnError)
	away := fs.String("away", "1,2,3", "numbers of unavailable members")
	fs.IntVar(&o.members, "members", 4, "members of the meta cluster")
	fs.DurationVar(&o.length, "for", 20*time.Second, "duration of the measurement before the outage, and of the outage")
	o.layout.Flags(fs)
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs)
	var err error
	if o.away, err = rig.Numbers("away", *away, 1); err != nil {
		return nil, err
	}
	for _, n := range o.away {
		if n >= o.members {
			return nil, errors.New("at least one member must stay available")
		}
	}
	if o.length <= 0 {
		return nil, errors.New("-for must be positive")
	}
	return o, nil
}

func measure(ctx context.Context, args []string) error {
	o, err := parse(args)
	if err != nil {
		return err
	}
	out := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(out, "away\t\tbefore/s\tp99 ms\taway/s\t× before\tp99 ms\t× before\tfirst stall ms\tlater stalls ms\t")
	for _, n := range o.away {
		if err := o.round(ctx, out, n); err != nil {
			return fmt.Errorf("%d of %d members unavailable: %w", n, o.members, err)
		}
		if err := out.Flush(); err != nil {
			return err
		}
	}
	return o.sheet.Judge(os.Stdout)
}

// round starts new servers and measures an outage of the given number of
// members.
func (o *options) round(ctx context.Context, out *tabwriter.Writer, away int) (err error) {
	o.layout.Sharding = metaetcd.Sharding{Segments: 1}
	cluster, err := o.layout.Meta(o.members)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	side, err := cluster.Open(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, side.Close()) }()
	l, err := newLoad(ctx, side, o.members-away, o.members)
	if err != nil {
		return err
	}
	stop := l.start(ctx)
	wait(ctx, warmUp)
	l.enter(before)
	wait(ctx, o.length)
	l.enter(during)
	for i := range away {
		err = errors.Join(err, cluster.Member(o.members-1-i).Freeze())
	}
	wait(ctx, o.length)
	l.enter(after)
	for i := range away {
		err = errors.Join(err, cluster.Member(o.members-1-i).Thaw())
	}
	wait(ctx, warmUp)
	if err = errors.Join(err, stop()); err != nil {
		return err
	}
	for _, k := range l.kinds {
		a, b := k.phases[before], k.phases[during]
		rateA, rateB := float64(a.hist.Count())/o.length.Seconds(), float64(b.hist.Count())/o.length.Seconds()
		p99A, p99B := a.hist.Quantile(0.99), b.hist.Quantile(0.99)
		fmt.Fprintf(out, "%d of %d\t%s\t%.0f\t%s\t%.0f\t%.2f\t%s\t%.2f\t%s\t%s\t\n", away, o.members, k.name, rateA, ms(p99A), rateB, rateB/rateA,
			ms(p99B), float64(p99B)/float64(p99A), ms(b.first), ms(b.later))
		name := fmt.Sprintf("%d of %d away, %s: ", away, o.members, k.name)
		o.sheet.Add(name+"rate × before", rateB/rateA, floor.AtLeast(0.5))
		o.sheet.Add(name+"p99 × before", float64(p99B)/float64(p99A), floor.AtMost(3))
		o.sheet.Add(name+"longest stall, s", max(b.first, b.later).Seconds(), floor.AtMost(0.5))
	}
	return ctx.Err()
}

// warmUp is how long the load runs before the measurement, and after the
// members recover.
const warmUp = 3 * time.Second

func wait(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
}

func ms(d time.Duration) string { return fmt.Sprintf("%.1f", float64(d)/float64(time.Millisecond)) }
