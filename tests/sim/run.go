package main

import (
	"fmt"
	"math/rand"
)

// run simulates one seed. It injects faults for a while, lets all clients
// finish without faults, and then checks the history.
func run(seed int64, s Settings) *World {
	w := newWorld(seed, s)
	steps := (500 + w.rng.Intn(6000)) * w.size
	for w.step < steps && w.violation == "" && (w.live > 0 || len(w.procs) < 3) {
		w.doStep()
	}
	w.runWithoutFaults()
	if w.violation == "" {
		w.checkFull()
	}
	if w.violation == "" {
		w.drain()
	}
	w.stopTasks()
	if w.violation == "" {
		w.check()
	}
	return w
}

func newWorld(seed int64, s Settings) *World {
	r := rand.New(rand.NewSource(seed))
	w := &World{Settings: s, rng: r, byStamp: map[int64]*Op{}, lockExpiry: map[int64]int{}}
	for i := range 2 + r.Intn(2) {
		w.members = append(w.members, &Member{w: w, id: i, epoch: 1, decisions: map[int64]*Decision{}, abortedTxns: map[int64]bool{}})
	}
	w.keys = len(w.members) * 2 * (1 + r.Intn(2))
	w.clients = 3 + 5*r.Intn(2)*r.Intn(2)
	w.coord = Coord{has: true, epoch: 1, clock: 1}
	w.backup = w.coord
	pick := func(a ...float64) float64 { return a[r.Intn(len(a))] }
	w.timeout = pick(0, 0.01, 0.05)
	w.drop = pick(0, 0.02, 0.1)
	w.grace = pick(0.01, 0.05, 0.3)
	w.Rates.crash = pick(0, 0.0005, 0.002)
	w.Rates.loss = pick(0, 0.0005, 0.002, 0.005) * s.loss
	w.slow = pick(0, 0.05, 0.2)
	w.breaks = pick(0, 0.005, 0.02)
	w.compactions = pick(0, 0, 0.002, 0.01)
	w.outages = pick(0, 0, 0.0005, 0.002)
	w.foreign = max(0, r.Intn(6)-4)
	w.singleWriter = []float64{0, 0.5, 1}[seed%3]
	if w.watchHeavy = r.Intn(3) == 0; w.watchHeavy { // stress the watchers
		w.breaks, w.compactions, w.foreign, w.clients = pick(0.01, 0.05), pick(0, 0.02, 0.05), 0, 8
	}
	if s.hold > 0 && r.Intn(100) < s.hold {
		w.acquires, w.revokes, w.duplicates, w.pauses = pick(0.02, 0.1, 0.5), pick(0.1, 0.5), pick(0, 0.05, 0.2), pick(0, 0.001, 0.003)
		switch r.Intn(3) {
		case 0: // mostly reads, with lagging streams
			w.reads, w.slow, w.acquires, w.duplicates = 0.8, 0.2, 0.5, 0.2
		case 1: // single-key reads concurrent with writes
			w.reads, w.singleKeyReads, w.acquires, w.size = 0.4, true, 0.5, 4*w.size
		}
	}
	if s.full > 0 && r.Intn(100) < s.full {
		w.fills, w.size = pick(0.0005, 0.002), 2*w.size
	}
	for range 2 + r.Intn(3) {
		w.newProcess()
	}
	return w
}

// runWithoutFaults stops injecting faults. It fails the run unless all clients
// finish, all locks are released and all watchers catch up.
func (w *World) runWithoutFaults() {
	w.faultFree, w.grace, w.acquires = true, max(w.grace, 0.1), min(w.acquires, 0.005)
	w.log("FAULTS STOP")
	for _, m := range w.members {
		m.fullUntil = 0
	}
	if w.coin(0.5) {
		w.checkDegraded()
	}
	all := func(Keys) bool { return true }
	left := func() bool { return w.live > 0 || w.locksLeft() || w.watchersBehind(all) || w.foreignUnnoticed() }
	for limit, responses := 0, -1; w.violation == "" && left(); w.doStep() {
		// Each response extends the limit: a client that loses conflicts may
		// have to wait for all others, and they are finitely many.
		if w.responses > responses {
			limit, responses = w.step+150000*w.size, w.responses
		}
		if w.step >= limit {
			break
		}
	}
	if w.violation == "" && left() {
		w.fail("liveness: %d clients stuck, locks or decisions left: %v; watchers behind: %v; foreign writes unnoticed: %v; coord %+v",
			w.live, w.locksLeft(), w.watchersBehind(all), w.foreignUnnoticed(), w.coord)
		w.logStuck()
	}
}

func (w *World) logStuck() {
	if !w.trace {
		return
	}
	for _, m := range w.members {
		fmt.Printf("M%d epoch %d F %d clock %v slots %v lock %v whole %v txn %v\n", m.id, m.epoch, m.F, m.clock, m.slots, m.lock, m.whole, m.decisions)
	}
	for _, p := range w.procs {
		fmt.Printf("p%d up %v ready %v epoch %d W %d streams", p.id, p.up, p.ready, p.epoch, p.W)
		for _, s := range p.streams {
			fmt.Printf(" %d: pos %d epoch %d F %d", s.m.id, s.pos, s.epoch, s.F)
		}
		fmt.Println()
		for _, s := range p.streams {
			for _, src := range s.sources {
				fmt.Printf("  source of M%d: keys %b [%d,%d) complete %d created %v dead %v\n",
					s.m.id, src.nat.keys, src.from, src.until, src.complete, src.created, src.dead)
			}
		}
		for _, wt := range p.watchers {
			fmt.Printf("  watcher of %b: [%d,%d) joined %v ended %v\n", wt.keys, wt.first, wt.next, wt.joined, wt.ended)
		}
		if len(p.watchers) > 0 {
			fmt.Printf("  covered %v gone %v\n", p.covered, p.evicted)
		}
	}
}

// drain delivers the requests and events that are still in flight, because a
// late one may also cause a violation.
func (w *World) drain() {
	for range 20000 {
		if len(w.messages) == 0 {
			break
		}
		m := w.takeMessage(w.rng.Intn(len(w.messages)))
		m.response, m.done = m.exec(), true
	}
	for _, p := range w.procs {
		if !p.up {
			continue
		}
		for _, s := range p.streams {
			for !s.conn.idle() {
				w.serve(s.conn)
				w.deliver(s.conn)
			}
		}
	}
}

func (w *World) stopTasks() {
	for _, p := range w.procs {
		for _, t := range p.tasks {
			if !t.done {
				t.done = true
				t.stop()
			}
		}
	}
}
