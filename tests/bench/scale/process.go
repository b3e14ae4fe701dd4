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

// assignment is the work of one process.
type assignment struct {
	Target  rig.Target
	Process int
	Writers int
	Mixed   bool
	Guarded bool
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
	Events   int64 // received by its watch
	P50, P99 time.Duration
}

// sum adds up the reports of several processes, and keeps the worst latencies.
func sum(reports []Report) (total Report) {
	for _, p := range reports {
		total.Requests += p.Requests
		total.Updates += p.Updates
		total.Events += p.Events
		total.P50 = max(total.P50, p.P50)
		total.P99 = max(total.P99, p.P99)
	}
	return total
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
	address, stop, err := rig.Offer(ctx, func(w Window) (Report, error) { return a.measure(ctx, side, w) })
	if err != nil {
		return "", nil, errors.Join(err, side.Close())
	}
	return address, func() error { return errors.Join(stop(), side.Close()) }, nil
}
