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
	// A writer dies with its locks, and its primary leaves. The first layout lacks that too.
	freesLocks: {"liveness", func(s script) {
		s.do(s.begin)
		s.do((*Process).move) // switch
		s.do((*Process).move) // finish
		s.do(s.begin)
		s.dieAt(s.spawn("writer", deleteAll), "decide")
		s.do((*Process).move) // switch
		s.do((*Process).sync)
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

	// The home commits a switch that retires it, after a replacer has read it.
	comparesTopology: {"layout", func(s script) {
		s.do(s.begin)
		mover := s.spawn("mover", (*Process).move)
		s.runTo(mover, "commit")
		replacer := s.replacer(1)
		s.runTo(replacer, "end clock")
		mover.proceed()
		rebuilder := s.spawn("rebuilder", (*Process).sync)
		replacer.runToEnd()
		s.victim.down = false
		rebuilder.runToEnd()
	}},

	// A replacer gives up a decided part and dies, the coordinator loses its intent,
	// and the lost member returns.
	barsVersion: {"torn", func(s script) {
		s.do(putAllKeys)
		s.dieAt(s.spawn("writer", deleteAll), "abort")
		s.dieAt(s.replacer(0), "commit")
		*s.current.coordinator, s.victim.down = Coordinator{}, false
		s.do((*Process).sync)
	}},

	// A replacer sleeps until another process has finished its work, and then takes a
	// decision of the next version for one whose part is lost.
	dropsInFreeze: {"data", func(s script) {
		replacer := s.replacer(0)
		s.runTo(replacer, "read decisions")
		s.do((*Process).sync)
		s.do(putAllKeys)
		s.dieAt(s.spawn("writer", deleteAll), "abort")
		replacer.runToEnd()
		s.do(s.begin)
	}},

	// The command dies in its freeze, and no one runs it again.
	finishesIntent: {"liveness", func(s script) {
		s.dieAt(s.replacer(0), "commit")
		s.do((*Process).sync)
		if s.do(putAllKeys); s.writes == 0 {
			s.fail("liveness: no writes after the command has died")
		}
	}},

	// The same, and a mover that has slept since before the freeze erases the intent.
	hasOneFreezer: {"liveness", func(s script) {
		mover := s.spawn("mover", s.begin)
		s.runTo(mover, "end clock")
		s.dieAt(s.replacer(0), "commit")
		mover.runToEnd()
		s.do((*Process).sync)
		if s.do(putAllKeys); s.writes == 0 {
			s.fail("liveness: no writes after the command has died")
		}
	}},

	// The command dies before it freezes a member, and the lost one returns. One process
	// fails to carry out the intent and creates a clock, before another looks for an intent.
	voidsIntent: {"void", func(s script) {
		s.dieAt(s.replacer(0), "freeze")
		s.victim.down = false
		late, rebuilder := s.spawn("late", (*Process).sync), s.spawn("rebuilder", (*Process).sync)
		s.runTo(late, "read intent")
		s.runTo(rebuilder, "survey")
		rebuilder.lose()
		rebuilder.runToEnd()
		late.runToEnd()
	}},

	// A replacer drops a decision while a mover sleeps in its freeze, and dies. The lost
	// home returns, and the mover takes the lock there for one without a decision.
	confirmsFreeze: {"torn", func(s script) {
		s.do(putAllKeys)
		s.dieAt(s.spawn("writer", deleteAll), "abort")
		mover := s.spawn("mover", s.begin)
		s.runTo(mover, "read decisions")
		s.dieAt(s.replacer(0), "commit")
		*s.current.coordinator, s.victim.down = Coordinator{}, false
		mover.runToEnd()
		s.do((*Process).sync)
	}},
}

// A process finds an intent on a coordinator that is being replaced, and acts on it when
// the lost member has returned and served under the new one.
func TestAnIntentOnAReplacedCoordinatorGivesUpNoMember(t *testing.T) {
	for seed := range uint64(16) {
		s := script{newWorld(seed, Settings{}), t}
		s.quiet = true
		s.dieAt(s.replacer(0), "freeze")
		finisher := s.spawn("finisher", (*Process).sync)
		s.runTo(finisher, "end clock")
		s.victim.down = false
		successor := s.spawn("successor", (*Process).succeed)
		s.runTo(successor, "end old clock")
		unreached := *s.original.coordinator
		successor.runToEnd()
		*s.original.coordinator = unreached
		s.do(putAllKeys)
		finisher.runToEnd()
		if s.violation != "" || s.writes != keys || s.cuts != 0 || s.executed["end clock"] != 3 {
			t.Errorf("seed %d: violation %q, %+v, requests %v", seed, s.violation, s.Counts, s.executed)
		}
		if survivor := s.current.layout[1]; survivor.barred != nil {
			t.Errorf("seed %d: %v has given up the member that has returned", seed, survivor)
		}
	}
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

// dieAt runs a process up to a request, which it never sends.
func (s script) dieAt(p *Process, kind string) {
	s.t.Helper()
	s.runTo(p, kind)
	p.lose()
}

// replacer loses the owner of a key, and starts the command.
func (s script) replacer(key int) *Process {
	s.losses, s.victim = true, s.current.layout[key]
	s.victim.down = true
	return s.spawn("replacer", (*Process).replace)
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

func putAllKeys(p *Process) {
	p.sync()
	for key := range keys {
		p.put(key)
	}
}

func deleteAll(p *Process) {
	p.sync()
	p.deleteRange()
}
