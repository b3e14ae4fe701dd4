package faults

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

const (
	// window is how long the other processes are observed after a crash. It
	// exceeds medianDelay.
	window = 300 * time.Millisecond
	// medianDelay bounds the median latency that a crash adds to the slowest
	// request of a window. A gap costs a 20 ms grace period and raising the
	// fences, which leaves slack even for two cores under the race detector.
	medianDelay = 200 * time.Millisecond
	// worstDelay bounds the latency that a fault adds to any request, on top of
	// the machine's own latency for a few requests. On a busy machine, slow
	// writes can grow the grace period to 2 s.
	worstDelay = 3 * time.Second
)

// TestCrashDuringWrite crashes processes at the worst points of their writes.
// The gaps that they leave delay other processes' reads and watches only
// briefly, and no write commits twice.
func TestDeathInTheMiddleOfAWrite(t *testing.T) {
	if testing.Short() {
		t.Skip("slow")
	}
	b := newBench(t, 2)
	machine := b.readDirectly()
	for _, p := range b.processes {
		// A light load keeps the machine from being the bottleneck.
		p.Work(workload.Load{Groups: b.all(), Pace: 3 * pace, Lists: true})
	}
	deaths := map[moment][]time.Time{}
	for i := range rounds(5) {
		for _, m := range []moment{beforeStamp, beforeLanding, afterLanding} {
			p := b.open()
			b.join(p, fmt.Sprintf("victim%d-%d", i, m))
			p.Work(workload.Load{Groups: b.all(), Pace: pace})
			time.Sleep(rand.N(50 * time.Millisecond))
			deaths[never] = append(deaths[never], time.Now())
			time.Sleep(window)
			deaths[m] = append(deaths[m], p.die(t, m))
			time.Sleep(window)
		}
	}
	h := b.finish()
	spans := machine()
	b.requireLandings(h, len(deaths[afterLanding]))
	usual := report(t, h, deaths, never)
	for _, m := range []moment{beforeStamp, beforeLanding, afterLanding} {
		d := report(t, h, deaths, m)
		landings := median(usual.reads) // Reads wait for writes to commit.
		require.Less(t, median(d.reads), promised(median(usual.reads), landings))
		require.Less(t, median(d.watches), promised(median(usual.watches), landings))
		d.requireShort(t, spans)
	}
}

// allowedDelay bounds the slowest request of a window after a crash, given the
// usual value without one. The cost of a gap scales with the commit latency: a
// grace period of 1.5 times that, then reading and raising the fences. On a
// slow machine this exceeds medianDelay.
func promised(usual, landings time.Duration) time.Duration {
	return usual + max(3*landings, medianDelay)
}

// requireUnacknowledgedCommits requires that some crashed processes left writes
// that committed without a response. It can detect only batches that contain a
// put.
func (b *bench) requireLandings(h *workload.History, n int) {
	b.t.Helper()
	left := 0
	for _, p := range b.processes {
		if landed, _ := unknown(h, p.Name); p.wire.died == afterLanding && landed > 0 {
			left++
		}
	}
	b.t.Logf("%d of %d processes that crashed after a commit left writes behind", left, n)
	require.Greater(b.t, left, n/8)
}

// crash crashes the process when its next request reaches point m, and returns
// the time.
func (p *process) die(t *testing.T, m moment) time.Time {
	t.Helper()
	died := make(chan time.Time, 1)
	p.wire.died = m
	p.wire.onDeath = func() { died <- time.Now() }
	p.wire.armed.Store(int32(m))
	select {
	case at := <-died:
		p.Lose()
		go p.end() // None of its requests reach a server.
		return at
	case <-time.After(workload.Patience):
		t.Fatalf("%s: no request reached the crash point %s", p.Name, m)
		return time.Time{}
	}
}

// delays holds the slowest read and watch of each window.
type delays struct {
	begin          []time.Time
	reads, watches []time.Duration
}

// requireShort requires that no request exceeded worstDelay plus the machine's
// latency for a few sequential requests.
func (d delays) requireShort(t *testing.T, machine [][]workload.Span) {
	t.Helper()
	for i, at := range d.begin {
		took := max(d.reads[i], d.watches[i])
		meanwhile := workload.Span{Begin: at.Add(-took), End: at.Add(window + took)}
		require.Less(t, took, worstDelay+aFew*slowest(machine, meanwhile))
	}
}

// report logs and returns the delays after the crashes at point m.
func report(t *testing.T, h *workload.History, deaths map[moment][]time.Time, m moment) delays {
	t.Helper()
	d := delaysAfter(h, deaths[m])
	t.Logf("%d deaths %s: slowest read in %s: median %s, worst %s; slowest watch: median %s, worst %s", len(deaths[m]), m, window,
		median(d.reads), slices.Max(d.reads), median(d.watches), slices.Max(d.watches))
	return d
}

// delaysAfter finds, in the window after each crash, the slowest read and the
// longest lag of a watch behind a write's acknowledgement.
func delaysAfter(h *workload.History, deaths []time.Time) delays {
	reads, watches := make([]time.Duration, len(deaths)), make([]time.Duration, len(deaths))
	for i, at := range deaths {
		for _, r := range h.Reads {
			if r.Present && r.End.After(at) && r.Begin.Before(at.Add(window)) {
				reads[i] = max(reads[i], r.Took())
			}
		}
		for _, w := range h.Writes {
			if w.Rev == 0 || w.End.Before(at) || w.End.After(at.Add(window)) {
				continue
			}
			for _, s := range h.Streams {
				if arrival, ok := s.Arrival(w.Rev); ok && !s.Lost && !s.Resumed {
					watches[i] = max(watches[i], arrival.Sub(w.End))
				}
			}
		}
	}
	return delays{deaths, reads, watches}
}

func median(ds []time.Duration) time.Duration { return quantile(ds, 0.5) }

// quantile returns the q-quantile. It rounds down, so a small sample does not
// yield its maximum.
func quantile(ds []time.Duration, q float64) time.Duration {
	return slices.Sorted(slices.Values(ds))[int(q*float64(len(ds)-1))]
}
