//go:build linux

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"strings"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/snapshot"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

const (
	// adviceQuota stands in for etcd's 8 GiB, so that a load fills it in seconds.
	adviceQuota = "--quota=32MB"
	// adviceWriters keep the disks busy, and on one etcd stay within its request timeout.
	adviceWriters = 128
)

// advice is a part of what `metaetcd placement --from` prints as JSON.
type advice struct {
	Kind, Verdict string
	Overrides     []string
	Layout        struct {
		YAML    string
		Members []struct {
			Member string
			Share  float64 `json:"share_of_bytes"`
		}
	}
}

// outcome returns the kind of the verdict, with the resources of any overrides.
func (a *advice) outcome() string { return strings.Join(append([]string{a.Kind}, a.Overrides...), " ") }

// population is a load of -advice.
type population struct {
	name string
	fill func(*author, context.Context) error // adds to the small load; may be nil
	busy bool                                 // writers saturate its disk while it is measured
	want string                               // the outcome
}

// The last one's advice is followed.
var populations = []population{
	{name: "small", want: "enough"},
	{name: "mostly events", fill: (*author).fillEvents, want: "overrides /events"},
	{name: "mostly widgets", fill: (*author).fillWidgets, busy: true, want: "members"},
}

// layout is a placement on the members of the advice.
type layout struct{ name, rules string }

// otherLayouts returns what an operator who knows the load might write. All keep leases on
// one member and events on others. Spreading by object is as even as a hash gets, but each
// list of a namespace then reads every member.
func otherLayouts(members []string) []layout {
	const rules = `placement:
  - {members: [%s]}
  - {prefix: /registry/events/, members: [%s], segments: 4}
  - {prefix: /registry/example.com/widgets/, members: [%s], segments: %d}
`
	const byNamespace, byObject = 5, 6
	first, others, all := members[0], strings.Join(members[1:], ", "), strings.Join(members, ", ")
	return []layout{
		{"by namespace", fmt.Sprintf(rules, first, others, all, byNamespace)},
		{"by object", fmt.Sprintf(rules, first, others, all, byObject)},
		{"by object, leases apart", fmt.Sprintf(rules, first, others, others, byObject)},
	}
}

// followAdvice tests the verdict on each load. It then imports the last into the layout
// of its advice and into others, and compares their writes.
//
// One load fits an etcd, one needs an override for events, and one needs members. The
// advice keeps each namespace whole, so a list of one reads one member. It balances space,
// and writes only as far as a disk limits them.
func (o *options) followAdvice(ctx context.Context, disks *throttle.Disks) (err error) {
	dir, err := os.MkdirTemp(o.layout.Dir, "metaetcd-bench-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(dir)) }()
	file := filepath.Join(dir, "snapshot.db")
	var a *advice
	for _, p := range populations {
		r := &run{options: o, disks: disks}
		a, err = r.advise(ctx, p, file)
		if err = errors.Join(err, r.end()); err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
	}
	fmt.Printf("\n%s\n%d writers, for %s; each member's writes are limited to %s\n", a.Layout.YAML, adviceWriters, o.duration, o.limits)

	var members []string
	for _, m := range a.Layout.Members {
		members = append(members, m.Member)
	}
	var trials []trial
	for _, l := range append([]layout{{"advised", a.Layout.YAML}}, otherLayouts(members)...) {
		r := &run{options: o, disks: disks}
		t, err := r.try(ctx, members, l, file)
		if err = errors.Join(err, r.end()); err != nil {
			return fmt.Errorf("%s: %w", l.name, err)
		}
		fmt.Printf("%-24s %6.1f writes per s, cpu %.2f\n", l.name, t.writes.Rate(), t.writes.CPU)
		trials = append(trials, t)
	}

	var off, best float64
	for _, m := range a.Layout.Members {
		fmt.Printf("%s has %.1f%% of the bytes, and %.1f%% were predicted\n", m.Member, 100*trials[0].shares[m.Member], 100*m.Share)
		off = max(off, 100*math.Abs(trials[0].shares[m.Member]-m.Share))
	}
	for _, t := range trials[1:] {
		best = max(best, t.writes.Rate())
	}
	o.sheet.Add("largest error of a predicted share, in points", off, floor.AtMost(5))
	o.sheet.Add("writes of the advised layout × the best other", trials[0].writes.Rate()/best, floor.AtLeast(0.8))
	return nil
}

// advise fills API servers on one etcd, and saves its snapshot to a file. It fails unless
// the etcd and the snapshot both get the right verdict, and returns the advice on the etcd.
func (r *run) advise(ctx context.Context, p population, file string) (*advice, error) {
	var url string
	err := r.start(ctx, store{p.name, func(r *run, _ context.Context) (_ func(int) []string, err error) {
		url, err = r.startEtcd("all")
		return same("--etcd-servers=" + url), err
	}})
	if err != nil {
		return nil, err
	}
	author, err := newAuthor(r.plane)
	if err != nil {
		return nil, err
	}
	if err = author.fillSmall(ctx); err == nil && p.fill != nil {
		err = p.fill(author, ctx)
	}
	if err != nil {
		return nil, err
	}

	var running *advice
	ask := func() (err error) {
		running, err = r.verdict(ctx, p, "etcd", url)
		return err
	}
	if p.busy {
		_, err = r.saturate(ctx, author, ask)
	} else {
		err = ask()
	}
	if err != nil {
		return nil, err
	}
	from := clientv3.Config{Endpoints: []string{url}, Logger: zap.NewNop()}
	if _, err := snapshot.SaveWithVersion(ctx, zap.NewNop(), from, file); err != nil {
		return nil, err
	}
	_, err = r.verdict(ctx, p, "snapshot", file)
	return running, err
}

// verdict prints the verdict on a source, and fails unless it is the load's.
func (r *run) verdict(ctx context.Context, p population, what, from string) (*advice, error) {
	out, err := r.metaetcd(ctx, "placement", "--from="+from, adviceQuota, "--write-out=json")
	if err != nil {
		return nil, err
	}
	var printed struct{ Advice advice }
	if err := json.Unmarshal(out, &printed); err != nil {
		return nil, err
	}
	fmt.Printf("%-14s %-8s  %s\n", p.name, what, printed.Advice.Verdict)
	if printed.Advice.outcome() != p.want {
		return nil, fmt.Errorf("the verdict on the %s must be %q:\n%s", what, p.want, out)
	}
	return &printed.Advice, nil
}

// trial is the result of a layout.
type trial struct {
	shares map[string]float64 // of the imported bytes, by member
	writes *load.Result
}

// try imports a snapshot into a layout, and saturates that through new API servers.
func (r *run) try(ctx context.Context, members []string, l layout, file string) (t trial, err error) {
	err = r.start(ctx, store{l.name, func(r *run, ctx context.Context) (func(int) []string, error) {
		config, err := r.startClusters(members, l.rules)
		if err != nil {
			return nil, err
		}
		if _, err := r.metaetcd(ctx, "import", "--from="+file, "--config="+config); err != nil {
			return nil, err
		}
		if t.shares, err = r.shares(ctx, config); err != nil {
			return nil, err
		}
		return r.connectTo(ctx, config)
	}})
	if err != nil {
		return t, err
	}
	author, err := newAuthor(r.plane)
	if err != nil {
		return t, err
	}
	if err := author.awaitWidgets(ctx); err != nil {
		return t, err
	}
	t.writes, err = r.saturate(ctx, author, func() error { return nil })
	return t, err
}

// shares returns each member's share of the bytes. They are counted, not sampled.
func (r *run) shares(ctx context.Context, config string) (map[string]float64, error) {
	out, err := r.metaetcd(ctx, "placement", "--config="+config, "--write-out=json")
	if err != nil {
		return nil, err
	}
	var report struct {
		Members []struct {
			Name  string
			Bytes float64
		}
	}
	if err := json.Unmarshal(out, &report); err != nil {
		return nil, err
	}
	var total float64
	for _, m := range report.Members {
		total += m.Bytes
	}
	shares := map[string]float64{}
	for _, m := range report.Members {
		shares[m.Name] = m.Bytes / total
	}
	return shares, nil
}

// saturate writes under the limits. After the warmup, it measures the writes, and calls
// meanwhile.
func (r *run) saturate(ctx context.Context, a *author, meanwhile func() error) (result *load.Result, err error) {
	defer func() { err = errors.Join(err, r.disks.Lift()) }()
	if err := r.disks.Limit(r.limits); err != nil {
		return nil, err
	}
	if _, err := load.Run(ctx, adviceWriters, r.warmup, a.write); err != nil {
		return nil, err
	}
	var group errgroup.Group
	group.Go(meanwhile)
	result, err = load.Run(ctx, adviceWriters, r.duration, a.write)
	return result, errors.Join(err, group.Wait())
}

// metaetcd runs a command, and returns its standard output.
func (r *run) metaetcd(ctx context.Context, args ...string) ([]byte, error) {
	var log bytes.Buffer
	cmd := exec.CommandContext(ctx, r.binaries.Metaetcd, args...)
	cmd.Stderr = &log
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("metaetcd %s: %w: %s", args[0], err, &log)
	}
	return out, nil
}
