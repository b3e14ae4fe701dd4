package ownership

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/tests/internal/phase"
	"github.com/metaetcd/metaetcd/tests/internal/workload"
)

// The kinds of changes of hands.
const (
	taken     = "taken"
	givenBack = "given back"
	ended     = "ended"
)

// tally is what became of the changes of one kind.
type tally struct {
	n       int
	longest time.Duration // put that began during one
}

// TestChangesOfHands: two to five processes start and stop writing at random, and holders stand still or die. Every guarantee holds, and no
// caller sees an error. A long run has an hour of simulated time and ten minutes of real time.
func TestChangesOfHands(t *testing.T) {
	for name, tt := range map[string]struct {
		on    stage
		lasts time.Duration
	}{"simulated": {simulated, time.Hour}, "real": {embedded, 10 * time.Minute}} {
		t.Run(name, func(t *testing.T) {
			sum, lasted := map[string]*tally{taken: {}, givenBack: {}, ended: {}}, time.Duration(0)
			for more := true; more; more = long() && lasted < tt.lasts && !t.Failed() {
				t.Run("", func(t *testing.T) { tt.on(t, func(w *world) { lasted += w.changeHands(sum) }) })
			}
			t.Logf("%s of traffic", lasted.Round(time.Second))
			for _, kind := range []string{taken, givenBack, ended} {
				t.Logf("%s %d times; the longest put took %s", kind, sum[kind].n, sum[kind].longest.Round(time.Millisecond))
				if long() {
					require.GreaterOrEqual(t, sum[kind].n, 200)
				}
			}
		})
	}
}

// change is one change of hands.
type change struct {
	workload.Span
	kind    string
	stalled string // the process that stood still meanwhile, if any
}

// changeHands returns how long it took.
func (w *world) changeHands(sum map[string]*tally) time.Duration {
	const turns = 8
	var changes []change
	writers, begin := 2+rand.N(4), time.Now()
	for turn := range turns {
		for len(w.living) <= writers {
			w.open()
		}
		ps := slices.Clone(w.living[1:])
		rand.Shuffle(len(ps), func(i, j int) { ps[i], ps[j] = ps[j], ps[i] })
		holder, others := ps[0], ps[1:2+rand.N(len(ps)-1)]
		changes = append(changes, w.take(holder), w.contest(holder, others, turn%2 == 1))
		if holder.count("clock_holds", "left") > 1 && !holder.dead.Load() { // it would wait ever longer before it takes the clock
			w.remove(holder)
		}
	}
	lasted, h := time.Since(begin), w.finish()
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

// take has a process write until it holds the clock.
func (w *world) take(p *process) change {
	begin := time.Now()
	w.write(p)
	w.await("the clock is taken", p.holds)
	time.Sleep(rand.N(500 * time.Millisecond))
	if rand.N(2) == 0 {
		require.NoError(w.t, p.DeleteGroup(w.t.Context(), w.load.Groups[0]+"k"))
	}
	p.pause() // so that each put belongs to one change
	return change{Span: workload.Span{Begin: begin, End: time.Now()}, kind: taken}
}

// contest has others write beside the holder, which may fail first. Then nobody writes any more.
func (w *world) contest(holder *process, others []*process, fails bool) change {
	c := change{Span: workload.Span{Begin: time.Now()}, kind: givenBack}
	w.write(holder)
	time.Sleep(rand.N(2 * pace)) // with whatever it has in hand then
	if fails {
		c.stalled = holder.Name
		if holder.freeze(); rand.N(2) == 0 {
			w.kill(holder)
		}
	}
	before := w.endings()
	for _, p := range others {
		w.write(p)
	}
	w.serves(others[0])
	holder.thaw()
	time.Sleep(rand.N(100 * time.Millisecond))
	for _, p := range w.living {
		p.pause()
	}
	if c.End = time.Now(); w.endings() > before {
		c.kind = ended
	}
	if w.simulated {
		require.Equal(w.t, fails, c.kind == ended, "a hold is ended if its holder fails, and only then")
	}
	w.await("the holder knows that it has lost the clock", func() bool { return holder.dead.Load() || !holder.holds() })
	return c
}

// endings is how many holds the living have ended.
func (w *world) endings() (n int) {
	for _, p := range w.living {
		n += p.count("clock_holds", "ended")
	}
	return n
}

// TestGivingBackKillsNoFlight: a write that is on its way while the clock is given back lands with the stamp that it has.
func TestGivingBackKillsNoFlight(t *testing.T) {
	const slow = feed.MinGrace * 3 / 4 // a stamp that takes longer is fenced off, whoever has the clock
	simulated(t, func(w *world) {
		w.living[0].Rest()
		holder, other := w.open(), w.open()
		w.await("the clock is taken", func() bool { w.serves(holder); return holder.holds() })
		time.Sleep(time.Second) // until nothing else is on its way
		refused := holder.count("conflicts")
		late, there := make(chan int64, 3), make(chan struct{})
		holder.trap.Store(&trap{step{is: phase.Flight.Is}, func() { close(there); time.Sleep(slow) }})
		go func() {
			for range cap(late) {
				rev, _ := holder.Put(w.t.Context(), w.spare[0]) // errors are in the record
				late <- rev
			}
		}()
		<-there
		rev, err := other.Put(w.t.Context(), w.spare[1])
		require.NoError(w.t, err)
		require.Less(w.t, min(<-late, <-late, <-late), rev)
		require.Equal(w.t, refused, holder.count("conflicts"))
	})
}
