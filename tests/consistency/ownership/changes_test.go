package ownership

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
	"github.com/metaetcd/metaetcd/tests/internal/phase"
	"github.com/metaetcd/metaetcd/tests/internal/scenario"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

// The kinds of ownership change.
const (
	acquired = "acquired"
	released = "released"
	revoked  = "revoked"
)

// tally summarizes the changes of one kind.
type tally struct {
	n       int
	longest time.Duration // slowest put that started during one
}

// TestOwnershipChanges has two to five processes start and stop writing at
// random, while holders freeze or crash. Every guarantee holds, and no caller
// sees an error. A long run covers twenty minutes of simulated time and ten of
// real time, and goes on until it has seen enough changes of each kind. On a
// slow machine, a holder may give up the clock before it fails, so the number of
// rounds does not determine the number of revocations.
func TestOwnershipChanges(t *testing.T) {
	tier.Set(t, tier.CI)
	const enough, maxRounds = 200, 400
	for name, tt := range map[string]struct {
		on    runner
		lasts time.Duration
	}{"simulated": {simulated, 20 * time.Minute}, "real": {embedded, 10 * time.Minute}} {
		t.Run(name, func(t *testing.T) {
			sum, lasted := map[string]*tally{acquired: {}, released: {}, revoked: {}}, time.Duration(0)
			more := func() bool {
				return lasted < tt.lasts || min(sum[acquired].n, sum[released].n, sum[revoked].n) < enough
			}
			for round := 0; round == 0 || tier.AtNight() && !t.Failed() && round < maxRounds && more(); round++ {
				t.Run("", func(t *testing.T) { tt.on(t, func(w *world) { lasted += w.changeOwners(sum) }) })
			}
			t.Logf("%s of traffic", lasted.Round(time.Second))
			for _, kind := range []string{acquired, released, revoked} {
				t.Logf("%s %d times; the longest put took %s", kind, sum[kind].n, sum[kind].longest.Round(time.Millisecond))
				if tier.AtNight() {
					require.GreaterOrEqual(t, sum[kind].n, enough)
				}
			}
		})
	}
}

// change is one change of the clock's ownership.
type change struct {
	workload.Span
	kind    string
	stalled string // the process that was frozen, if any
}

// changeOwners runs several ownership changes, adds them to sum, and returns
// the elapsed time.
func (w *world) changeOwners(sum map[string]*tally) time.Duration {
	const turns = 8
	var changes []change
	writers, begin := 2+seed.N(w.T, 4), time.Now()
	for turn := range turns {
		for len(w.Processes) <= writers {
			w.Add()
		}
		ps := slices.Clone(w.Processes[1:])
		seed.Rand(w.T).Shuffle(len(ps), func(i, j int) { ps[i], ps[j] = ps[j], ps[i] })
		holder, others := ps[0], ps[1:2+seed.N(w.T, len(ps)-1)]
		changes = append(changes, w.acquire(holder), w.contest(holder, others, turn%2 == 1))
		if holdsOf(holder, "left") > 1 && !holder.Crashed() {
			// Replace it, because its cooldown before acquiring the clock keeps
			// growing.
			w.Remove(holder)
		}
	}
	lasted, h := time.Since(begin), w.Finish()
	for _, c := range changes {
		s := sum[c.kind]
		s.n++
		for _, put := range h.Writes {
			if len(put.Effects) == 1 && put.Client != c.stalled && !put.Begin.Before(c.Begin) && put.Begin.Before(c.End) {
				s.longest = max(s.longest, put.Took())
			}
		}
	}
	return lasted
}

// acquire has a process write until it holds the clock.
func (w *world) acquire(p *scenario.Process) change {
	const busyFor = 5 * time.Second
	begin := time.Now()
	w.write(p)
	w.Await("the clock is acquired", func() bool { return p.Holds() || !w.simulated && time.Since(begin) > busyFor })
	if !w.simulated && !p.Holds() {
		// A process keeps the clock shared while members are slow to respond, and five
		// writers make them so under the race detector. One writer does not.
		w.pause(p)
		w.Await("the clock is acquired by one writer", func() bool { w.RequireServes(p); return p.Holds() })
		w.write(p)
	}
	time.Sleep(seed.N(w.T, 500*time.Millisecond))
	if seed.N(w.T, 2) == 0 {
		require.NoError(w.T, p.DeleteGroup(w.T.Context(), w.load.Groups[0]+"k"))
	}
	w.pause(p) // Pause so that each put belongs to one change.
	return change{Begin: begin, End: time.Now(), kind: acquired}
}

// contest has other processes write while the holder does, and then stops all
// writers. If fails is set, the holder first freezes or crashes.
func (w *world) contest(holder *scenario.Process, others []*scenario.Process, fails bool) change {
	c := change{Begin: time.Now(), kind: released}
	taken := holdsOf(holder, "taken")
	w.write(holder)
	time.Sleep(seed.N(w.T, 2*pace)) // Let it get some writes in flight.
	if fails {
		c.stalled = holder.Name
		if holder.Freeze(); seed.N(w.T, 2) == 0 {
			w.Kill(holder)
		}
	}
	before := w.revocations()
	for _, p := range others {
		w.write(p)
	}
	w.RequireServes(others[0])
	holder.Thaw()
	time.Sleep(seed.N(w.T, 100*time.Millisecond))
	for _, p := range w.Processes {
		w.pause(p)
	}
	if c.End = time.Now(); w.revocations() > before {
		c.kind = revoked
	}
	if w.simulated {
		require.Equal(w.T, fails, c.kind == revoked, "a hold is revoked if and only if its holder fails")
	}
	// If it was the last to write, it may hold the clock again. The compactions then keep that in use.
	w.Await("the holder knows that it has lost the clock", func() bool {
		return holder.Crashed() || holdsOf(holder, "left") >= taken
	})
	return c
}

// revocations returns how many holds the live processes have revoked.
func (w *world) revocations() (n int) {
	for _, p := range w.Processes {
		n += holdsOf(p, "ended")
	}
	return n
}

// TestReleaseKeepsInFlightWrites checks that a write that is in flight while
// the clock is released commits with its original stamp.
func TestReleaseKeepsInFlightWrites(t *testing.T) {
	tier.Set(t, tier.CI)
	// A slower write would be fenced, whichever process owns the clock.
	const slow = 2 * time.Millisecond
	simulated(t, func(w *world) {
		w.Processes[0].StopWorkers()
		holder, other := w.Add(), w.Add()
		w.Await("the clock is acquired", func() bool { w.RequireServes(holder); return holder.Holds() })
		time.Sleep(time.Second) // Wait until nothing else is in flight.
		conflicts := holder.Metric("conflicts_total")
		late, reached := make(chan int64, 3), make(chan struct{})
		holder.At(scenario.Before(phase.Batch.Is), 1, scenario.Do(func() { close(reached); time.Sleep(slow) }))
		go func() {
			for range cap(late) {
				rev, _ := holder.Put(w.T.Context(), w.Probes[0]) // The history records any error.
				late <- rev
			}
		}()
		<-reached
		rev, err := other.Put(w.T.Context(), w.Probes[1])
		require.NoError(w.T, err)
		require.Less(w.T, min(<-late, <-late, <-late), rev)
		require.Equal(w.T, conflicts, holder.Metric("conflicts_total"))
	})
}
