package main

import (
	"strings"
	"testing"
)

// races has a schedule for each rule whose violation random schedules rarely
// find.
var races = map[*Rule]struct {
	violation string
	play      func(s script)
}{
	// A released process adopts the claim that follows a freeze, and raises the
	// member that the freezer has not reached.
	marksClaim: {"malformed", func(s script) {
		freezer := s.spawn("freezer", s.begin)
		s.runTo(freezer, "freeze")
		released := s.spawn("released", (*Process).sync)
		released.released = true
		s.runTo(released, "claim")
		freezer.proceed()
		s.runTo(s.spawn("rebuilder", (*Process).sync), "raise epoch")
		released.runToEnd()
	}},

	// A copy arrives after the mover has found the key absent on both sides.
	settlesFirst: {"data", func(s script) {
		s.do(s.begin)
		s.do(putFirstKey)
		mover := s.spawn("mover", (*Process).move)
		s.runTo(mover, "copy")
		late := mover.lose()
		s.do(deleteAll)
		s.runTo(mover, "end clock")
		s.execute(late, " (late)")
	}},

	// A mover has nothing to copy, so it does not notice that another has taken
	// over and copied a key that is deleted by now.
	sealsTargets: {"data", func(s script) {
		s.do(s.begin)
		first, second := s.spawn("first", (*Process).move), s.spawn("second", (*Process).move)
		s.runTo(first, "read source")
		s.runTo(second, "read source")
		s.do(putFirstKey)
		s.runTo(second, "copy")
		s.do(deleteAll)
		s.runTo(first, "end clock")
		second.proceed()
		first.runToEnd()
	}},

	// A mover sleeps before it empties a member whose joining was aborted, until
	// that member has joined after all.
	guardsDismissal: {"data", func(s script) {
		s.do(s.begin)
		s.do(putFirstKey)
		s.runTo(s.spawn("mover", (*Process).move), "copy")
		s.do(func(p *Process) { p.change(aborting, p.topology.layout, p.topology.other, nil) })
		sleeper := s.spawn("sleeper", (*Process).move)
		s.runTo(sleeper, "dismiss")
		s.do((*Process).move) // finish
		s.do(s.begin)
		s.do((*Process).move) // switch
		sleeper.proceed()
	}},
}

// Each race must be harmless with its rule, and break an invariant without it.
// The seeds vary the order in which a process sends to the members.
func TestRaces(t *testing.T) {
	for rule, race := range races {
		t.Run(rule.name, func(t *testing.T) {
			play := func(seed uint64, disabled ...*Rule) string {
				w := newWorld(seed, Settings{disabled: disabled})
				w.quiet = true
				race.play(script{w, t})
				w.stopFaults()
				return w.violation
			}
			found := false
			for seed := range uint64(16) {
				if v := play(seed); v != "" {
					t.Errorf("seed %d, with the rule: %s", seed, v)
				}
				found = found || strings.HasPrefix(play(seed, rule), race.violation)
			}
			if !found {
				t.Errorf("without the rule, no violation begins with %q", race.violation)
			}
		})
	}
}

// script schedules the processes of a world step by step.
type script struct {
	*World
	t *testing.T
}

// spawn starts a process that makes one attempt, and waits at its first request.
func (s script) spawn(name string, work func(*Process)) *Process {
	p := s.newProcess(name, s.current)
	p.start(func() { p.attempt(func() { work(p) }) })
	s.processes = append(s.processes, p)
	return p
}

// do runs work in a new process, without interruption.
func (s script) do(work func(*Process)) { s.spawn("other", work).runToEnd() }

// runTo runs a process until its next request is of the given kind.
func (s script) runTo(p *Process, kind string) {
	s.t.Helper()
	for p.running && p.pending.kind != kind {
		p.proceed()
	}
	if !p.running {
		s.t.Fatalf("%s has ended without a request %q", p.name, kind)
	}
}

// begin begins to move the first key to a joining member.
func (s script) begin(p *Process) {
	next := p.topology.layout
	next[0] = s.spare
	p.change(copying, p.topology.layout, next, nil)
}

func putFirstKey(p *Process) {
	p.sync()
	p.put(0)
}

func deleteAll(p *Process) {
	p.sync()
	p.deleteRange()
}
