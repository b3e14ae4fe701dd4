//go:build linux

package main

import (
	"context"
	"encoding/json"
	"errors"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const roleProcess = "process"

// Workload is what each process of a series does.
type Workload struct {
	Mixed   bool // the writers also get and list
	Guarded bool // each update also compares its process's leader key
	Pairs   bool // each update changes two keys, on two members
	Aged    bool // the database is aged before the run
	Probed  bool // the process measures the latency of gets and lists

	Compact time.Duration // the least time between compactions; 0: none
	Pause   time.Duration // of a writer before each request, on average
}

// assignment is the work of one process.
type assignment struct {
	Workload
	Target  rig.Target
	Process int
	Writers int
	Keys    int    // of each writer
	Profile string // the file for a CPU profile; empty: none
}

// Window is the time that all processes count. They warm up until it begins.
type Window struct {
	From     time.Time
	Duration time.Duration
}

func (w Window) until() time.Time { return w.From.Add(w.Duration) }

func (w Window) contains(t time.Time) bool { return t.After(w.From) && t.Before(w.until()) }

// share returns the fraction of a request's time that lies in the window. Requests
// count by it, because on a slow disk they end in waves that are seconds apart, and
// one wave more or less in the window would change the rate by a fifth.
func (w Window) share(begin, end time.Time) float64 {
	from, until := begin.Sub(w.From), end.Sub(w.From)
	inside := min(until, w.Duration) - max(from, 0)
	if inside <= 0 {
		return 0
	}
	return float64(inside) / float64(until-from)
}

// Report is what one process has measured.
type Report struct {
	Requests float64 // by their shares of the window, including the updates
	Updates  float64
	Early    float64 // the requests of the window's first half
	Timeouts int
	Refusals int
	Events   int // received by its watch
	P50, P99 time.Duration

	Get, List, Event time.Duration // medians

	Compactions int           // that overlap the window
	Compacting  time.Duration // their time within the window
}

// readsOver returns the highest ratio of r's medians to the same medians of base.
func (r Report) readsOver(base Report) float64 {
	return max(r.Get.Seconds()/base.Get.Seconds(), r.List.Seconds()/base.List.Seconds(), r.Event.Seconds()/base.Event.Seconds())
}

// sum adds up the reports of several processes, and keeps the worst latencies.
func sum(reports []Report) (total Report) {
	for _, p := range reports {
		total.Requests += p.Requests
		total.Updates += p.Updates
		total.Early += p.Early
		total.Timeouts += p.Timeouts
		total.Refusals += p.Refusals
		total.Events += p.Events
		total.Compactions += p.Compactions
		total.Compacting += p.Compacting
		total.P50 = max(total.P50, p.P50)
		total.P99 = max(total.P99, p.P99)
		total.Get = max(total.Get, p.Get)
		total.List = max(total.List, p.List)
		total.Event = max(total.Event, p.Event)
	}
	return total
}

// process runs one assignment from now until the window has ended.
type process func(context.Context, Window) (Report, error)

func (a assignment) prepare(ctx context.Context, side *rig.Side) (process, error) {
	writers, err := a.newWriters(ctx, side)
	return func(ctx context.Context, w Window) (Report, error) { return a.measure(ctx, side, writers, w) }, err
}

// processRole opens the store, and responds with the address at which it waits
// for its window. So the load begins only when all processes have connected.
func processRole(ctx context.Context, config []byte) (string, func() error, error) {
	var a assignment
	if err := json.Unmarshal(config, &a); err != nil {
		return "", nil, err
	}
	side, err := a.Target.Open(ctx)
	if err != nil {
		return "", nil, err
	}
	measure, err := a.prepare(ctx, side)
	if err != nil {
		return "", nil, errors.Join(err, side.Close())
	}
	address, stop, err := rig.Offer(ctx, func(w Window) (Report, error) { return measure(ctx, w) })
	if err != nil {
		return "", nil, errors.Join(err, side.Close())
	}
	return address, func() error { return errors.Join(stop(), side.Close()) }, nil
}
