package main

import "iter"

// Process is a process of the library. It runs as a coroutine that yields to
// the scheduler before each request.
type Process struct {
	*World
	name string

	// unguarded is set for a command whose connections do not know the witnesses.
	// rollbacksSeen is how many there had been when its attempt began.
	unguarded     bool
	rollbacksSeen int

	topology *Topology
	epoch    int // the epoch whose clock it has adopted

	// The coroutine, once start has been called.
	yield   func(request) bool
	resume  func() (request, bool)
	pending request // its next request
	running bool
	lost    bool // the pending request gets no response

	wake func() bool        // nil unless it sleeps
	odds map[string]float64 // of a fault, by kind of request
}

// newProcess returns a process whose requests take effect at once, unless it is
// started.
func (w *World) newProcess(name string, t *Topology) *Process {
	return &Process{World: w, name: name, topology: t, yield: func(request) bool { return true }, odds: map[string]float64{}}
}

// start runs work as a coroutine, up to its first request.
func (p *Process) start(work func()) {
	p.resume, _ = iter.Pull(func(yield func(request) bool) {
		p.yield = yield
		work()
	})
	p.proceed()
}

// proceed lets the pending request take effect, and runs the process up to its
// next one.
func (p *Process) proceed() { p.pending, p.running = p.resume() }

// lose makes the process give up on its pending request, which it returns.
func (p *Process) lose() request {
	r := p.pending
	p.lost = true
	p.proceed()
	return r
}

// runToEnd runs the process without faults until its work returns.
func (p *Process) runToEnd() {
	for p.running {
		p.proceed()
	}
}

// abandoned is the panic value that ends an attempt.
type abandoned struct{}

// attempt runs f until it returns or is abandoned. The process then forgets
// what f knew, so the same path covers a failed guard, a lost response, and a
// process that dies and is replaced.
func (p *Process) attempt(f func()) {
	defer func() {
		if r := recover(); r != nil && r != (abandoned{}) {
			panic(r)
		}
	}()
	f()
}

// require abandons the attempt unless ok holds.
func require(ok bool) {
	if !ok {
		panic(abandoned{})
	}
}

// call sends a request, which the store executes atomically. If the process
// gives up on it, the request arrives later or never. So exec must not change
// what the process remembers.
func (p *Process) call(to *Member, kind string, exec func()) {
	p.deliver(request{to: to, at: p.topology.coordinator, kind: kind, exec: exec})
}

// callAt is call for a coordinator that the process's version need not name.
func (p *Process) callAt(at *Coordinator, kind string, exec func()) {
	p.deliver(request{at: at, kind: kind, exec: exec})
}

func (p *Process) deliver(r request) {
	r.from, r.unguarded, r.rollbacksSeen = p.name, p.unguarded, p.rollbacksSeen
	p.yield(r)
	if p.lost || !p.reaches(r) {
		p.lost = false
		panic(abandoned{})
	}
	p.execute(r, "")
}

// try is call for a guarded request. It abandons the attempt if exec returns
// false.
func (p *Process) try(to *Member, kind string, exec func() bool) {
	var ok bool
	p.call(to, kind, func() { ok = exec() })
	require(ok)
}

// read returns a copy of a member's state.
func (p *Process) read(m *Member, kind string) (now Member) {
	p.call(m, kind, func() { now = *m })
	return now
}

// members returns the members of the process's layout in random order, because
// the library sends to them concurrently.
func (p *Process) members() []*Member {
	members := p.topology.layout.members()
	p.rng.Shuffle(len(members), func(i, j int) { members[i], members[j] = members[j], members[i] })
	return members
}
