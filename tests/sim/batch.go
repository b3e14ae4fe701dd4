package main

import "slices"

var (
	epochGuardsBatches   = newRule("noEpoch", "a batch commits only in the epoch of its stamps")
	fencesReject         = newRule("noFence", "a member rejects stamps at or below its fence")
	memberLocksReject    = newRule("xWholeLock", "a member that is locked as a whole rejects batches")
	exclusiveNeedsFree   = newRule("awExclLock", "an exclusive operation commits only if none of its slots is locked")
	exclusiveSeesLocks   = newRule("xQuiet", "an exclusive operation that skips its slots compares the manifest")
	fencedReadsAreAbove  = newRule("awFb", "a fenced read needs a stamp above the key's")
	rejectionsRaiseClock = newRule("awClkRef", "a rejected stamp also raises the clock record")
	outerNamesCertain    = newRule("mOuter", "the outer manifest names only stamps with a certain outcome; a nested operation has its own manifest")
)

// Pin is the state that a key must have for an operation to commit.
type Pin struct {
	key, n int
	// create makes the guard compare n with the key's create revision instead
	// of its mod revision. The key's stamp must then be below the operation's.
	create bool
}

// Guarded is an operation in a batch, with its stamp and its guard.
type Guarded struct {
	op      *Op
	T       int64
	slots   []int
	pins    []Pin
	evs     []Event
	exact   Keys  // keys whose versions the guard makes certain
	mark    []int // slots whose clocks the operation sets
	excl    bool
	premise KV // the assumed state of op.premise

	slotsFreeAt int // for an exclusive operation: a member revision without locked slots, or 0
}

// entry returns the manifest entry of an operation that commits.
func (w *World) entry(o *Guarded) Entry {
	e := Entry{T: o.T, committed: true}
	switch {
	case o.excl: // the member evaluates it, so it may write any of its keys
		e.touches = []Touch{{keys: keysOf(o.op.keys()...)}}
	case o.op.read == noRead:
		e.touches = w.touchesOf(o.evs)
	}
	return e
}

// Batch is one member transaction of a write queue.
type Batch struct {
	ops             []*Guarded
	W               int64 // the sender's closed revision
	abandonedStamps []int64
	atomic          bool // all operations commit, or none
	last            int  // required Member.lastManifest; 0: any
}

// BatchResponse is a member's response to a batch.
type BatchResponse struct {
	wrong  bool // the member is in another epoch
	epoch  int64
	at     int // the new member revision; 0: rejected as a whole
	before int // Member.lastManifest before the batch
	outs   []Outcome
}

// batch executes a batch on a member. All guards see the state before the
// batch.
func (w *World) batch(m *Member, epoch int64, b *Batch) any {
	if m.epoch != epoch && w.enabled(epochGuardsBatches) {
		return BatchResponse{wrong: true, epoch: m.epoch}
	}
	if w.otherWriterSince(m, b) {
		return rejectAll(epoch, b)
	}
	if b.atomic {
		return w.applyAtomically(m, epoch, b)
	}
	return w.applyEach(m, epoch, b)
}

// applyAtomically commits all operations with one manifest. If any guard fails,
// it writes nothing.
func (w *World) applyAtomically(m *Member, epoch int64, b *Batch) BatchResponse {
	before, resp := *m, BatchResponse{before: m.lastManifest}
	if slices.ContainsFunc(b.ops, func(o *Guarded) bool { return !w.guardHolds(&before, o) }) {
		return rejectAll(epoch, b)
	}
	rv, mf := m.revision(), Manifest{epoch: epoch, W: b.W, entries: abandonedStamps(b.abandonedStamps)}
	for _, o := range b.ops {
		resp.outs = append(resp.outs, w.applyOp(m, &before, o, &rv, epoch))
		mf.entries = append(mf.entries, w.entry(o))
	}
	w.putManifest(m, &rv, mf, true)
	m.commit(rv)
	resp.at = len(m.log)
	return resp
}

// rejectAll returns the response to a batch that wrote nothing.
func rejectAll(epoch int64, b *Batch) (resp BatchResponse) {
	for _, o := range b.ops {
		resp.outs = append(resp.outs, Outcome{T: o.T, epoch: epoch, status: rejected})
	}
	return resp
}

// applyEach commits or rejects each operation separately, and records the
// outcome in a nested manifest.
func (w *World) applyEach(m *Member, epoch int64, b *Batch) BatchResponse {
	rv, before, resp := m.revision(), *m, BatchResponse{before: m.lastManifest}
	outer := Manifest{epoch: epoch, W: b.W, entries: abandonedStamps(b.abandonedStamps)}
	for i, o := range b.ops {
		e, out := Entry{T: o.T}, Outcome{T: o.T, epoch: epoch, status: rejected}
		ok := w.guardHolds(&before, o)
		if ok {
			out = w.applyOp(m, &before, o, &rv, epoch)
		}
		if ok || !w.enabled(outerNamesCertain) {
			e = w.entry(o)
		}
		resp.outs = append(resp.outs, out)
		if w.enabled(outerNamesCertain) {
			w.putManifest(m, &rv, Manifest{name: i + 1, epoch: epoch, W: b.W, entries: []Entry{e}}, ok || w.enabled(rejectionsRaiseClock))
		} else {
			outer.entries = append(outer.entries, e)
		}
	}
	w.putManifest(m, &rv, outer, true)
	m.commit(rv)
	resp.at = len(m.log)
	return resp
}

func abandonedStamps(stamps []int64) (es []Entry) {
	for _, T := range stamps {
		es = append(es, Entry{T: T})
	}
	return es
}

// guardHolds reports whether an operation may commit on the member.
func (w *World) guardHolds(m *Member, o *Guarded) bool {
	if m.F >= o.T && w.enabled(fencesReject) || m.whole != 0 && w.enabled(memberLocksReject) {
		return false
	}
	if o.excl { // the clock record and the locks replace the key guards
		return m.clock.max < o.T && w.slotsFreeFor(m, o)
	}
	for _, s := range o.slots {
		if m.slots[s] >= o.T || m.lock[s] != 0 {
			return false
		}
	}
	for _, p := range o.pins {
		if kv := &m.keys[p.key]; !kv.matches(p, o.T) {
			return false
		}
	}
	return o.op.read != fencedRead || m.keys[o.op.rkey].stamp < o.T || !w.enabled(fencedReadsAreAbove)
}

// slotsFreeFor is an exclusive operation's guard against locks.
func (w *World) slotsFreeFor(m *Member, o *Guarded) bool {
	if o.slotsFreeAt > 0 {
		return m.lastManifest <= o.slotsFreeAt || !w.enabled(exclusiveSeesLocks)
	}
	return !slices.ContainsFunc(o.slots, func(s int) bool { return m.lock[s] != 0 }) || !w.enabled(exclusiveNeedsFree)
}

// matches reports whether the key has its pinned state, for a write at stamp T.
func (kv *KV) matches(p Pin, T int64) bool {
	if p.create {
		return kv.nativeCreate == p.n && kv.stamp < T
	}
	return kv.nativeMod == p.n
}

// applyOp adds an operation's effects to a revision.
func (w *World) applyOp(m, before *Member, o *Guarded, rv *Revision, epoch int64) Outcome {
	out := Outcome{T: o.T, epoch: epoch}
	if o.op.read == fencedRead {
		out.result = w.applyFencedRead(m, before, o)
		rv.record = true
		return out
	}
	out.result = w.applyWrite(m, before, o, rv)
	return out
}

func (w *World) applyFencedRead(m, before *Member, o *Guarded) []int64 {
	m.setClocks(o.mark, o.T)
	for _, p := range w.procs {
		if p.ready && o.T <= p.W {
			w.fail("fenced read stamp %d commits, but p%d closed W=%d", o.T, p.id, p.W)
		}
	}
	return before.keys[o.op.rkey].encode()
}

func (w *World) applyWrite(m, before *Member, o *Guarded, rv *Revision) []int64 {
	evs, result := o.op.try(o.op.assuming(before.keys, o.premise), o.T)
	if o.excl {
		m.F = o.T
		rv.F, rv.fence, rv.record = o.T, true, true
	} else {
		evs = o.evs
	}
	var done []Event
	for _, e := range evs {
		if e.del && m.keys[e.key].ver == 0 {
			continue
		}
		done = append(done, m.store(e, m.nextRevision()))
	}
	m.setClocks(o.mark, o.T)
	rv.record = rv.record || len(o.mark) > 0
	rv.evs = append(rv.evs, done...)
	w.recordCommit(o.op, o.T, done, true)
	return result
}

func (m *Member) setClocks(slots []int, T int64) {
	for _, s := range slots {
		m.slots[s] = T
	}
}
