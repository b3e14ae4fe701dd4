// Command resume measures the cost of catching up: watchers after a member
// outage, watchers that start in the past, the first read at an old revision,
// and the events of a large range delete. Each etcd runs in its own process. A
// plain etcd and a meta cluster are measured in turn.
//
//	make bench NAME=resume
//	make bench NAME=resume BENCH='-run outage -side meta -outage 300s -watchers 1'
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

type options struct {
	sheet *floor.Sheet

	run       *regexp.Regexp
	sides     []string
	members   int
	rounds    int
	watchers  []int
	outage    time.Duration
	rate      int
	size      int
	behind    int
	revisions int
	layout    rig.Layout
}

// row is the result of one measurement.
type row struct {
	took     time.Duration
	received int64 // bytes received during the measurement
	text     string
}

// benchmark is one row of the table, for each side.
type benchmark struct {
	name string
	run  func(ctx context.Context, c *rig.Cluster) (*row, error)

	// The floors of the time, as a multiple of the plain etcd's, or in seconds
	// where the plain etcd does other work.
	ratio, seconds floor.Floor
}

var roles = map[string]rig.Role{roleWrite: writeRole}

func main() { rig.Main(roles, compare) }

func parse(args []string) (*options, error) {
	o := &options{layout: rig.Layout{Start: rig.Process}}
	fs := flag.NewFlagSet("resume", flag.ContinueOnError)
	run := fs.String("run", ".", "only rows whose name this regular expression matches")
	side := fs.String("side", rig.Both, "plain, meta or both")
	watchers := fs.String("watchers", "1,20,100", "numbers of watchers")
	fs.IntVar(&o.members, "members", 3, "members of the meta cluster")
	fs.IntVar(&o.rounds, "rounds", 3, "measured rounds of each row; the median is shown")
	fs.DurationVar(&o.outage, "outage", 25*time.Second, "duration of the member outage")
	fs.IntVar(&o.rate, "rate", 2000, "puts per second during the outage")
	fs.IntVar(&o.size, "size", 1024, "value size in bytes during the outage")
	fs.IntVar(&o.behind, "behind", 30_000, "events that watchers from the past must catch up on")
	fs.IntVar(&o.revisions, "revisions", 300_000, "length of the history for reads at old revisions")
	o.layout.Flags(fs)
	if err := rig.ParseArgs(fs, args); err != nil {
		return nil, err
	}
	o.sheet = floor.NewSheet(fs)
	var err error
	if o.run, err = regexp.Compile(*run); err != nil {
		return nil, err
	}
	for s := range strings.SplitSeq(*watchers, ",") {
		n, err := strconv.Atoi(s)
		if err != nil || n < 1 {
			return nil, fmt.Errorf("-watchers: %q is not a number of watchers", s)
		}
		o.watchers = append(o.watchers, n)
	}
	switch *side {
	case rig.Both:
		o.sides = []string{rig.Plain, rig.Meta}
	case rig.Plain, rig.Meta:
		o.sides = []string{*side}
	default:
		return nil, fmt.Errorf("no side %q", *side)
	}
	if o.rounds < 1 || o.rate < 1 || o.size < 1 || o.behind < 1 || o.revisions < 1 || o.members < 2 || o.outage <= 0 {
		return nil, errors.New("numbers must be positive, and there must be two members")
	}
	return o, nil
}

func (o *options) benchmarks() []benchmark {
	var all []benchmark
	for _, n := range o.watchers {
		all = append(all, benchmark{
			name:    fmt.Sprintf("outage, %d watchers", n),
			run:     func(ctx context.Context, c *rig.Cluster) (*row, error) { return o.outageOf(ctx, c, n) },
			seconds: floor.AtMost(2),
		})
	}
	for _, watched := range []string{"a key", "all"} {
		for _, n := range o.watchers {
			all = append(all, benchmark{
				name:  fmt.Sprintf("past, %d watchers of %s", n, watched),
				run:   func(ctx context.Context, c *rig.Cluster) (*row, error) { return o.past(ctx, c, n, watched != "all") },
				ratio: floor.AtMost(2),
			})
		}
	}
	all = append(all, benchmark{name: "first get at an old revision", run: o.firstGet, seconds: floor.AtMost(0.05)})
	for _, n := range []int{100_000, 200_000} {
		for _, when := range []string{"live", "past"} {
			all = append(all, benchmark{
				name:  fmt.Sprintf("range delete of %d keys, %s", n, when),
				run:   func(ctx context.Context, c *rig.Cluster) (*row, error) { return rangeDelete(ctx, c, n, when == "past") },
				ratio: floor.AtMost(2),
			})
		}
	}
	return slices.DeleteFunc(all, func(b benchmark) bool { return !o.run.MatchString(b.name) })
}

func (o *options) servers(side string) (*rig.Cluster, error) {
	if side == rig.Plain {
		return o.layout.Plain()
	}
	return o.layout.Meta(o.members)
}

func compare(ctx context.Context, args []string) error {
	o, err := parse(args)
	if err != nil {
		return err
	}
	out := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', tabwriter.AlignRight)
	fmt.Fprintln(out, "\tside\tms (min … max)\t× plain\treceived MiB\t\t")
	for _, b := range o.benchmarks() {
		rows := map[string][]*row{}
		for range o.rounds {
			for _, side := range o.sides {
				r, err := o.round(ctx, side, b)
				if err != nil {
					return fmt.Errorf("%s, %s: %w", b.name, side, err)
				}
				rows[side] = append(rows[side], r)
			}
		}
		plain := time.Duration(0)
		for _, side := range o.sides {
			of := rows[side]
			slices.SortFunc(of, func(a, b *row) int { return int(a.took - b.took) })
			median, ratio := of[len(of)/2], ""
			if side == rig.Plain {
				plain = median.took
			} else if plain > 0 {
				ratio = fmt.Sprintf("%.2f", float64(median.took)/float64(plain))
				o.sheet.Add(b.name+", time × one etcd", float64(median.took)/float64(plain), b.ratio)
				o.sheet.Add(b.name+", s", median.took.Seconds(), b.seconds)
			}
			fmt.Fprintf(out, "%s\t%s\t%s (%s … %s)\t%s\t%.2f\t%s\t\n", b.name, side, ms(median.took), ms(of[0].took), ms(of[len(of)-1].took), ratio,
				float64(median.received)/(1<<20), median.text)
			if err := out.Flush(); err != nil {
				return err
			}
		}
	}
	return o.sheet.Judge(os.Stdout)
}

// round measures a benchmark once, on new servers.
func (o *options) round(ctx context.Context, side string, b benchmark) (_ *row, err error) {
	cluster, err := o.servers(side)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	runtime.GC()
	return b.run(ctx, cluster)
}

func ms(d time.Duration) string { return fmt.Sprintf("%.1f", float64(d)/float64(time.Millisecond)) }
