package faults

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

const (
	// window is how long the other processes are observed after a crash. It
	// exceeds medianDelay.
	window = 300 * time.Millisecond
	// medianDelay bounds the median latency that a crash adds to the slowest
	// request of a window. A gap costs a grace period and raising the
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
func TestCrashDuringWrite(t *testing.T) {
	tier.Set(t, tier.CI)
	b := newFixture(t, 2)
	machine := b.readDirectly()
	for _, p := range b.processes {
		// A light load keeps the machine from being the bottleneck.
		p.Work(workload.Load{Groups: b.all(), Pace: 3 * pace, Lists: true})
	}
	crashes := map[crashPoint][]time.Time{}
	for i := range rounds(5) {
		for _, m := range []crashPoint{beforeStamp, beforeCommit, afterCommit} {
			p := b.open()
			b.join(p, fmt.Sprintf("victim%d-%d", i, m))
			p.Work(workload.Load{Groups: b.all(), Pace: pace})
			time.Sleep(seed.N(t, 50*time.Millisecond))
			crashes[never] = append(crashes[never], time.Now())
			time.Sleep(window)
			crashes[m] = append(crashes[m], p.crash(t, m))
			time.Sleep(window)
		}
	}
	h := b.finish()
	spans := machine()
	b.requireUnacknowledgedCommits(h, len(crashes[afterCommit]))
	usual := report(t, h, crashes, never)
	for _, m := range []crashPoint{beforeStamp, beforeCommit, afterCommit} {
		d := report(t, h, crashes, m)
		commitLatency := median(usual.reads) // Reads wait for writes to commit.
		require.Less(t, median(d.reads), allowedDelay(median(usual.reads), commitLatency))
		require.Less(t, median(d.watches), allowedDelay(median(usual.watches), commitLatency))
		d.requireShort(t, spans)
	}
}

// allowedDelay bounds the slowest request of a window after a crash, given the
// usual value without one. The cost of a gap scales with the commit latency: a
// grace period of 1.25 times that, then reading and raising the fences. On a
// slow machine this exceeds medianDelay.
func allowedDelay(usual, commitLatency time.Duration) time.Duration {
	return usual + max(3*commitLatency, medianDelay)
}

// requireUnacknowledgedCommits requires that some crashed processes left writes
// that committed without a response. It can detect only batches that contain a
// put.
func (b *fixture) requireUnacknowledgedCommits(h *workload.History, n int) {
	b.t.Helper()
	left := 0
	for _, p := range b.processes {
		if committed, _ := unknown(h, p.Name); p.faults.died == afterCommit && committed > 0 {
			left++
		}
	}
	b.t.Logf("%d of %d processes that crashed after a commit left writes behind", left, n)
	require.Greater(b.t, left, n/8)
}

// crash crashes the process when its next request reaches point m, and returns
// the time.
func (p *process) crash(t *testing.T, m crashPoint) time.Time {
	t.Helper()
	died := make(chan time.Time, 1)
	p.faults.died = m
	p.faults.onCrash = func() { died <- time.Now() }
	p.faults.armed.Store(int32(m))
	select {
	case at := <-died:
		p.Lose()
		go p.end() // None of its requests reach a server.
		return at
	case <-time.After(workload.Timeout):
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
		require.Less(t, took, worstDelay+sequentialRequests*slowest(machine, meanwhile))
	}
}

// report logs and returns the delays after the crashes at point m.
func report(t *testing.T, h *workload.History, crashes map[crashPoint][]time.Time, m crashPoint) delays {
	t.Helper()
	d := delaysAfter(h, crashes[m])
	t.Logf("%d deaths %s: slowest read in %s: median %s, worst %s; slowest watch: median %s, worst %s", len(crashes[m]), m, window,
		median(d.reads), slices.Max(d.reads), median(d.watches), slices.Max(d.watches))
	return d
}

// delaysAfter finds, in the window after each crash, the slowest read and the
// longest lag of a watch behind a write's acknowledgement.
func delaysAfter(h *workload.History, crashes []time.Time) delays {
	reads, watches := make([]time.Duration, len(crashes)), make([]time.Duration, len(crashes))
	for i, at := range crashes {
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
	return delays{crashes, reads, watches}
}

func median(ds []time.Duration) time.Duration { return quantile(ds, 0.5) }

// quantile returns the q-quantile. It rounds down, so a small sample does not
// yield its maximum.
func quantile(ds []time.Duration, q float64) time.Duration {
	return slices.Sorted(slices.Values(ds))[int(q*float64(len(ds)-1))]
}
