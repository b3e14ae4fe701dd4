package main

import (
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
)

// Settings are what runs have in common.
type Settings struct {
	disabled []*Rule
	trace    io.Writer // nil: none
	losses   bool      // members are lost and replaced
	// successions has the coordinator replaced. With losses, members also go back.
	successions bool
}

func (s *Settings) enabled(r *Rule) bool { return !slices.Contains(s.disabled, r) }

// World is one run: the stores, the network and the scheduler.
//
// Two keys move between members that join and leave, the home member included. Two
// movers begin, switch, abort and finish moves. Three processes put keys, delete the
// range of both by two-phase commit, close revisions, resolve locks and rebuild the clock.
type World struct {
	Settings
	History
	rng *rand.Rand

	coord     *Coordinator // that of the request that is being executed
	vacant    *Coordinator // the etcd that a replacer of the coordinator has last chosen
	processes []*Process
	original  *Topology // version 1
	spare     *Member   // the member that the next move may add
	memberIDs int
	nonces    int
	victim    *Member     // the member that is being lost, or nil
	flip      func() bool // reports when it goes down or returns
	claimed   *Member     // the etcd that a replacer has last chosen

	step     int
	executed map[string]int // requests, by kind
	late     []lateRequest
	quiet    bool // faults have stopped, and no move begins

	// Each seed draws its own values for these.
	wipeOdds, abortOdds float64
	turnOdds            float64 // that another process runs next
	maxPolls            int     // how long a process waits for a freezer
}

type request struct {
	from string
	to   *Member
	at   *Coordinator // that of the sender
	kind string
	exec func()

	unguarded     bool // see Process
	rollbacksSeen int
}

// lateRequest is a request whose sender no longer waits for it.
type lateRequest struct {
	request
	arrives func() bool
}

// run simulates one seed, and returns its history.
func run(seed uint64, s Settings) History {
	w := newWorld(seed, s)
	w.wipeOdds, w.abortOdds = pick(w, 0, 0, 0.002, 0.02), pick(w, 0, 0.2, 0.6)
	w.turnOdds, w.maxPolls = pick(w, 1, 0.2, 0.05, 0.05), pick(w, 0, 8, 30, 30)
	w.startProcesses()
	w.schedule(pick(w, 200, 1000, 3000))
	w.stopFaults()
	return w.History
}

// newWorld returns a meta cluster that has never been resharded, with each key
// on a member of its own.
func newWorld(seed uint64, s Settings) *World {
	t := &Topology{version: 1, stage: settled}
	w := &World{Settings: s, rng: rand.New(rand.NewPCG(seed, 0)), original: t, executed: map[string]int{}}
	for key := range t.layout {
		m := w.newMember()
		m.epoch, m.topology, t.layout[key] = 1, t, m
	}
	t.home, w.spare = t.layout[0], w.newMember()
	w.coord = &Coordinator{incarnation: -1, claim: 1, epoch: 1, topology: t}
	t.coordinator = w.coord
	w.History = History{current: t, clocks: map[int]*Topology{1: t}, lastEpoch: 1, committed: map[int]bool{}}
	return w
}

func (w *World) newMember() *Member {
	w.memberIDs++
	return &Member{id: w.memberIDs}
}

// startProcesses starts two movers, three other processes, and two replacers of each
// kind that the settings ask for. They repeat their work until faults stop.
func (w *World) startProcesses() {
	names := []string{"mover1", "mover2", "p1", "p2", "p3"}
	if w.losses {
		names = append(names, "replacer1", "replacer2")
	}
	if w.successions {
		names = append(names, "successor1", "successor2")
	}
	for _, name := range names {
		p := w.newProcess(name, w.original)
		work := p.serve
		switch {
		case strings.HasPrefix(name, "mover"):
			work = p.move
		case strings.HasPrefix(name, "replacer"):
			work = p.replace
		case strings.HasPrefix(name, "successor"):
			work = p.succeed
		}
		p.start(func() {
			for !w.quiet {
				p.attempt(work)
			}
		})
		w.processes = append(w.processes, p)
	}
}

// schedule runs the processes with faults. Each runs for a burst of requests,
// and at once when it wakes up.
func (w *World) schedule(steps int) {
	for turn := w.processes[0]; w.step < steps && w.violation == ""; w.step++ {
		w.deliverLate()
		if w.chance(w.wipeOdds) {
			w.execute(request{from: "fault", at: w.current.coordinator, kind: "wipe", exec: func() { *w.coord = Coordinator{} }}, "")
		}
		if w.losses {
			w.lose()
		}
		if turn.wake != nil || w.chance(w.turnOdds) {
			turn = pick(w, w.processes...)
		}
		for _, p := range w.processes {
			if p.wake != nil && p.wake() {
				p.wake, turn = nil, p
			}
		}
		if turn.wake == nil {
			w.runStep(turn)
		}
	}
}

// runStep executes or loses a process's pending request. The process may then
// sleep before its next one.
func (w *World) runStep(p *Process) {
	if !w.chance(p.faultOdds() / 2) {
		p.proceed()
	} else if r := p.lose(); w.chance(0.7) {
		w.late = append(w.late, lateRequest{r, w.delay()})
	}
	if w.chance(p.faultOdds()) {
		p.wake = w.delay()
	}
}

// faultOdds returns how often requests like the pending one have a fault. Most
// kinds rarely do, so that the other processes make progress meanwhile.
func (p *Process) faultOdds() float64 {
	odds, ok := p.odds[p.pending.kind]
	if !ok {
		odds = pick(p.World, 0, 0, 0, 0, 0.005, 0.005, 0.02, 0.4)
		p.odds[p.pending.kind] = odds
	}
	return odds
}

// stopFaults lets all processes and requests finish, and checks that the meta
// cluster recovers.
func (w *World) stopFaults() {
	w.quiet = true
	for _, p := range w.processes {
		p.runToEnd()
	}
	for _, r := range w.late {
		w.execute(r.request, " (late)")
	}
	if w.violation == "" {
		w.checkRecovery()
	}
}

func (w *World) deliverLate() {
	w.late = slices.DeleteFunc(w.late, func(r lateRequest) bool {
		arrives := r.arrives()
		if arrives {
			w.execute(r.request, " (late)")
		}
		return arrives
	})
}

// execute lets a request take effect.
func (w *World) execute(r request, remark string) {
	if !w.reaches(r) {
		return
	}
	w.coord = r.at
	r.exec()
	w.executed[r.kind]++
	if w.trace != nil && w.violation == "" {
		state := fmt.Sprintf("incarnation=%d claim=%d epoch=%d clock=%d", w.coord.incarnation, w.coord.claim, w.coord.epoch, w.coord.clock)
		if m := r.to; m != coordinator {
			state = fmt.Sprintf("epoch=%d fence=%d values=%v locked=%t move=%v", m.epoch, m.fence, m.values, m.lock != nil, m.move)
		}
		t := w.current
		fmt.Fprintf(w.trace, "%4d v%d %-8s %v %-8s %-23s %v: %s\n", w.step, t.version, t.stage, t.layout, r.from, r.kind+remark, r.to, state)
	}
	w.checkKeys()
}

// chance returns true with the given probability, until faults stop.
func (w *World) chance(odds float64) bool { return !w.quiet && w.rng.Float64() < odds }

// delay returns a function that reports whether a random delay has ended. Many
// races need a request to arrive right after a certain other one, so most delays
// end with the next request of some kind, or with one a few moves later.
func (w *World) delay() func() bool {
	deadline := w.step + w.rng.IntN(pick(w, 20, 200, 2000, 2000))
	kind := pick(w, "put", "decide", "claim", "create clock", "end clock", "freeze", "unlock",
		"commit", "advance", "read source", "copy", "read target", "seal")
	count := w.executed[kind] + pick(w, 1, 1, 1, 2, 3, 5)
	return func() bool { return w.step >= deadline || w.executed[kind] >= count }
}

func pick[T any](w *World, choices ...T) T { return choices[w.rng.IntN(len(choices))] }
