package main

import "iter"

// Message is a request to a store. The scheduler decides when it takes effect,
// if ever.
type Message struct {
	to       *Member // nil: the coordinator
	desc     string
	exec     func() any
	response any
	done     bool // it has taken effect
	dropped  bool // it was lost without taking effect
	slow     int  // the first step at which it can arrive
}

// wakeReason tells a resumed task why its wait ended.
type wakeReason int

const (
	wokenNormally wakeReason = iota // the response came, or the condition holds
	responseLost                    // no response will come
	graceExpired                    // the condition stayed false for a while
)

// Task is a coroutine of a process. It runs until it sends a request or waits,
// and continues when the scheduler resumes it.
type Task struct {
	w      *World
	p      *Process
	client bool // the run waits for it to finish

	next  func() (int, bool)
	stop  func()
	yield func(int) bool
	done  bool

	message *Message    // its pending request
	cond    func() bool // the condition that it waits for
	grace   bool        // the wait may time out
	wakeup  wakeReason

	lockLosses int   // how often its transaction lost its locks
	addEpoch   int64 // the epoch of its last add; only for disabled rules
}

// crash is the panic value that unwinds the tasks of a crashed process.
type crash struct{}

func (w *World) spawn(p *Process, client bool, fn func(t *Task)) {
	t := &Task{w: w, p: p, client: client}
	seq := iter.Seq[int](func(yield func(int) bool) {
		defer func() {
			if r := recover(); r != nil {
				if _, ok := r.(crash); !ok {
					panic(r)
				}
			}
		}()
		t.yield = yield
		fn(t)
	})
	t.next, t.stop = iter.Pull(seq)
	w.tasks = append(w.tasks, t)
	p.tasks = append(p.tasks, t)
	if client {
		w.live++
	}
}

func (t *Task) pause() {
	if !t.yield(0) {
		panic(crash{})
	}
}

// callCoordinator sends a request to the coordinator and waits for the
// response. If it returns false, the request may or may not take effect.
func (t *Task) callCoordinator(desc string, exec func() any) (any, bool) {
	return t.callMember(nil, desc, exec)
}

// callMember is callCoordinator for a member.
func (t *Task) callMember(to *Member, desc string, exec func() any) (any, bool) {
	m := &Message{to: to, exec: exec, desc: desc}
	w := t.w
	if w.coin(w.slow) {
		m.slow = w.step + w.rng.Intn(2000)
	}
	w.messages = append(w.messages, m)
	t.message = m
	t.pause()
	t.message = nil
	if t.wakeup == responseLost {
		return nil, false
	}
	return m.response, true
}

// wait blocks until cond is true. With grace, it may instead time out and
// return false.
func (t *Task) wait(grace bool, cond func() bool) bool {
	if cond() {
		return true
	}
	t.cond, t.grace = cond, grace
	t.pause()
	t.cond = nil
	return t.wakeup == wokenNormally
}

// idle waits for one grace period.
func (t *Task) idle() { t.wait(true, func() bool { return false }) }

func (w *World) resume(t *Task, wakeup wakeReason) {
	t.wakeup = wakeup
	if _, ok := t.next(); !ok {
		w.end(t)
	}
}

// end removes a task from the scheduler.
func (w *World) end(t *Task) {
	if t.done {
		return
	}
	t.done = true
	if t.client {
		w.live--
	}
	for i, o := range w.tasks {
		if o == t {
			w.tasks[i] = w.tasks[len(w.tasks)-1]
			w.tasks = w.tasks[:len(w.tasks)-1]
			break
		}
	}
}

func (w *World) crash(p *Process) {
	w.log("CRASH p%d", p.id)
	p.up = false
	for _, t := range p.tasks {
		if !t.done {
			w.end(t)
			t.stop()
		}
	}
}
