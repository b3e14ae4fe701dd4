// Command processes measures the cost of many nearly idle processes next to one
// writer. Each idle process reads one key every second and watches another. The
// writer is offered a fixed rate of puts. Each client and each etcd runs in its
// own process. Three sides are measured in turn: a plain etcd, processes that link the
// library, and the same processes as clients of three instances of `metaetcd serve`.
//
//	make bench NAME=processes
//	make bench NAME=processes BENCH='-processes 50 -side meta -round 20s'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"text/tabwriter"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/served"
)

// sideServe is the side on which no client links the library.
const sideServe = "serve"

type options struct {
	sheet  *floor.Sheet
	binary string // the command

	processes []int
	members   int
	sides     []string
	rate      int
	size      int
	warmup    time.Duration
	duration  time.Duration
	layout    rig.Layout
}

var roles = map[string]rig.Role{roleIdle: idleRole}

func main() { rig.Main(roles, compare) }

func parse(args []string) (*options, error) {
	o := &options{layout: rig.Layout{Start: rig.Process}}
	fs := flag.NewFlagSet("processes", flag.ContinueOnError)
	processes := fs.String("processes", "1,5,10,20,50", "numbers of nearly idle processes")
	side := fs.String("side", rig.Both, "plain, meta, serve, or both for all three")
	fs.IntVar(&o.members, "members", 3, "members of the meta cluster")
	fs.IntVar(&o.rate, "rate", 2000, "puts per second that the writer is offered")
	fs.IntVar(&o.size, "size", 1024, "bytes of a value")
	fs.DurationVar(&o.warmup, "warmup", 2*time.Second, "duration of the warm-up")
	fs.DurationVar(&o.duration, "round", 8*time.Second, "duration of the measurement for each row")
	o.layout.Flags(fs)
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs)
	var err error
	if o.processes, err = rig.Numbers("processes", *processes, 0); err != nil {
		return nil, err
	}
	switch *side {
	case rig.Both:
		o.sides = []string{rig.Plain, rig.Meta, sideServe}
	case rig.Plain, rig.Meta, sideServe:
		o.sides = []string{*side}
	default:
		return nil, fmt.Errorf("no side %q", *side)
	}
	if o.rate < 1 || o.size < 1 || o.duration <= 0 {
		return nil, errors.New("-rate, -size and -round must be positive")
	}
	return o, nil
}

func compare(ctx context.Context, args []string) error {
	o, err := parse(args)
	if err != nil {
		return err
	}
	dir, err := os.MkdirTemp("", "metaetcd-processes-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(dir) }()
	if o.binary, err = served.Build(ctx, dir); err != nil {
		return err
	}
	// Each row is printed when it is known, so only a least width keeps the columns aligned.
	out := tabwriter.NewWriter(os.Stdout, 11, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(out, "processes\tside\tputs/s\t× plain\tput p50\tp99\tevent p50\tp99\tget p50\tp99\traises\tfenced\treceived KiB/s\t")
	for _, n := range o.processes {
		plain := 0.0
		for _, side := range o.sides {
			r, err := o.run(ctx, side, n)
			if err != nil {
				return fmt.Errorf("%s, %d processes: %w", side, n, err)
			}
			ratio := "" // to the plain etcd in the same run
			if side == rig.Plain {
				plain = r.Rate
			} else if plain > 0 {
				ratio = fmt.Sprintf("%.2f", r.Rate/plain)
				o.sheet.Add(fmt.Sprintf("%s: puts beside %d processes, × one etcd", side, n), r.Rate/plain, floorBeside(side, n))
			}
			fmt.Fprintf(out, "%d\t%s\t%.0f\t%s\t%s\t%s\t%s\t%s\t%s\t%s\t%.0f\t%.0f\t%.0f\t\n", n, side, r.Rate, ratio,
				rig.Short(r.Puts.Quantile(0.5)), rig.Short(r.Puts.Quantile(0.99)),
				rig.Short(r.Events.Quantile(0.5)), rig.Short(r.Events.Quantile(0.99)),
				rig.Short(r.Gets.Quantile(0.5)), rig.Short(r.Gets.Quantile(0.99)), r.Raises, r.Fenced, r.Received/1024)
			if err := out.Flush(); err != nil {
				return err
			}
		}
	}
	return o.sheet.Judge(os.Stdout)
}

// floorBeside returns the floor of the writer's rate beside n processes. More than 20
// linked ones can fill two cores, and then the floor only guards against a collapse.
func floorBeside(side string, n int) floor.Floor {
	if side == rig.Meta && n > 20 {
		return floor.AtLeast(0.3)
	}
	return floor.AtLeast(0.9)
}
