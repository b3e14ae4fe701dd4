package main

import "slices"

var (
	deletesMark    = newRule("noDelMark", "a delete sets its slot's clock")
	comparesMark   = newRule("noCmpMark", "a failed compare sets its slot's clock")
	pinsBelowStamp = newRule("awPin", "a write's stamp is above the stamps of its pinned keys")
)

// write is the state of a write to a single member.
type write struct {
	t       *Task
	op      *Op
	keys    []int
	slots   []int
	member  int
	st      State // the state that it is evaluated on
	own     Keys  // the keys that this process wrote last
	fresh   bool  // read the member before the next attempt
	refresh bool  // take st from the cache again once the stamp is known

	premise KV    // the assumed state of op.premise
	given   Stamp // for the next attempt; see Queued.given
}

// writeOp commits an operation on a single member, retrying as needed.
func (t *Task) writeOp(op *Op) {
	for x := t.newWrite(op); !x.attempt(); {
	}
}

func (t *Task) newWrite(op *Op) *write {
	ks := slices.DeleteFunc(op.keys(), op.premise.has)
	x := &write{t: t, op: op, keys: ks, slots: t.w.slotsOf(ks), member: t.w.memberOf(ks[0])}
	x.fresh = t.w.coin(0.4)
	x.refresh = t.w.coin(0.3)
	return x
}

// attempt makes one try, and reports whether the client has its response.
func (x *write) attempt() bool {
	t, op := x.t, x.op
	if !x.learn() {
		return false
	}
	x.st = op.assuming(x.st, x.premise)
	if !op.blind() {
		if evs, _ := op.try(x.st, 1); len(evs) == 0 {
			x.fresh = !t.respondIfNoop(op)
			return !x.fresh
		}
	}
	if op.premise != 0 && !x.prove() {
		return false
	}
	out := t.submit(x.member, &Queued{op: op, slots: x.slots, build: x.guard, given: x.given})
	x.dropStamp()
	switch out.status {
	case rejected:
		x.fresh, x.refresh = true, false
		x.resolveBlockers()
		return false
	case wrongEpoch, unsent:
		return false
	case inDoubt:
		committed := t.resolveInDoubt(x.member, out.T, out.epoch)
		t.p.clearInDoubt(x.slots)
		if !committed {
			x.fresh = true
			return false
		}
	}
	t.respond(op, out)
	return true
}

// learn loads the keys' states from the cache or from the member.
func (x *write) learn() bool {
	p, m := x.t.p, x.t.w.members[x.member]
	if !x.fresh {
		var ok bool
		if x.st, ok = p.states(x.op); ok {
			x.own = p.ownOf(x.op)
			return true
		}
	}
	r, ok := x.t.callMember(m, "read", func() any { return memberState{m.keys, len(m.log)} })
	if ok {
		x.st, x.own = r.(memberState).keys, 0
		p.learnRead(x.member, x.st, r.(memberState).at)
	}
	return ok
}

// memberState is a member's keys as of a revision.
type memberState struct {
	keys State
	at   int
}

// resolveBlockers resolves locks that may have caused a rejection.
func (x *write) resolveBlockers() {
	switch {
	case x.t.w.cross == 0:
	case x.op.excl:
		x.t.resolveBlockingLocks(x.member, nil)
	default:
		x.t.resolveBlockingLocks(x.member, x.slots)
	}
}

// guard evaluates the operation at stamp T and builds its guard. It returns nil
// if a key that was read is newer than T.
func (x *write) guard(T int64, sw SingleWriter) *Guarded {
	w, op := x.t.w, x.op
	o := &Guarded{op: op, T: T, slots: x.slots, excl: op.excl, premise: x.premise}
	if op.excl {
		if s := x.t.p.streams[x.member]; s.pos > 0 && !s.m.slotsLockedAt(s.pos) && w.coin(0.5) {
			o.slotsFreeAt = s.pos
		}
		return o
	}
	if x.refresh || sw.last > 0 && w.enabled(singleWriterReevaluates) {
		if st, ok := x.t.p.states(op); ok {
			x.st, x.own = op.assuming(st, x.premise), x.t.p.ownOf(op)
		} else {
			x.own = 0
		}
	}
	ok := op.succeeds(&x.st)
	o.evs, _ = op.try(x.st, T)
	written, touched := map[int]bool{}, map[int]bool{}
	for _, a := range op.branch(ok) {
		if a.put {
			written[a.key], touched[a.key] = true, true
			continue
		}
		for _, k := range a.keys {
			touched[k] = true
			if w.enabled(deletesMark) {
				o.mark = append(o.mark, w.slotOf(k))
			}
		}
	}
	for _, c := range op.cmps {
		if op.premise.has(c.key) {
			continue
		}
		touched[c.key] = true
		if !written[c.key] && (ok || w.enabled(comparesMark)) {
			o.mark = append(o.mark, w.slotOf(c.key))
		}
	}
	if sw.last > 0 {
		o.slots = nil
	}
	for _, k := range x.keys {
		if !touched[k] {
			continue
		}
		if x.st[k].stamp >= T && w.enabled(pinsBelowStamp) {
			return nil
		}
		if x.own.has(k) && sw.canSkipGuard(w, x.st[k].nativeMod) {
			o.exact |= keysOf(k)
			continue
		}
		if s := w.slotOf(k); sw.last > 0 && !sw.canSkipSlotGuard(w, x.t.p.slotChecks[s], T) {
			o.slots = append(o.slots, s)
		}
		pin := x.pin(k)
		if o.pins = append(o.pins, pin); !pin.create || x.st[k].ver == 0 {
			o.exact |= keysOf(k)
		}
	}
	return o
}

// pin returns the guard of a key. A blind put needs only that the key was not
// recreated; other operations need it to be unchanged.
func (x *write) pin(key int) Pin {
	switch kv := &x.st[key]; {
	case kv.ver == 0:
		return Pin{key, 0, true}
	case x.op.blind():
		return Pin{key, kv.nativeCreate, true}
	default:
		return Pin{key, kv.nativeMod, false}
	}
}

// respond completes a committed operation. It takes the operation's reads, and
// the result of an in-doubt write, from snapshots once the stamp is closed.
func (t *Task) respond(op *Op, out Outcome) {
	result := out.result
	if out.status == inDoubt {
		keys := op.needs()
		t.closed(keys, out.T, false)
		st, ok := t.snapshot(keys, out.T-1)
		if !ok {
			return // compacted: the client gets an error
		}
		_, result = op.try(st, out.T)
	}
	if op.pre || op.post {
		t.closed(op.reads, out.T, false)
		before, ok := t.snapshot(op.reads, out.T-1)
		after, still := t.snapshot(op.reads, out.T)
		if !ok || !still {
			return // compacted: the client gets an error
		}
		result = op.withReads(result, &before, &after)
	}
	t.complete(op, out.T, result)
}
