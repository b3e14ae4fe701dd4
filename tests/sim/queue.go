package main

// Queued is an operation in a member's write queue.
type Queued struct {
	op    *Op
	slots []int
	build func(T int64, sw SingleWriter) *Guarded // returns nil if T is too low
	given Stamp                                   // from a wave with a proof; zero if the queue allocates it
	done  bool
	out   Outcome
}

// alone reports whether the operation needs a batch of its own.
func (q *Queued) alone() bool { return q.op.excl || q.given.T != 0 }

// submit queues an operation and waits for its outcome.
func (t *Task) submit(member int, q *Queued) Outcome {
	t.p.queue[member] = append(t.p.queue[member], q)
	t.wait(false, func() bool { return q.done })
	return q.out
}

var streamsBeforeWrites = newRule("cOpen", "a process writes to a member only after opening its stream, or it could not resolve in-doubt writes")

// waitForStream waits until the process's stream of a member is open.
func (t *Task) waitForStream(member int) {
	t.wait(false, func() bool { return t.p.streams[member].pos >= 0 || !t.w.enabled(streamsBeforeWrites) })
}

// writeQueue sends batches to a member. Each member has two such tasks, so at
// most two batches are in flight, on disjoint slots.
func (t *Task) writeQueue(member int) {
	p := t.p
	t.waitForStream(member)
	for {
		var batch []*Queued
		t.wait(false, func() bool {
			if len(p.queue[member]) < 2 && t.w.coin(0.93) {
				return false // linger for more operations
			}
			batch = p.pickBatch(member)
			return len(batch) > 0
		})
		for _, q := range batch {
			q.out = Outcome{status: unsent}
		}
		t.sendBatch(member, batch)
		for _, q := range batch {
			q.done = true
			for _, s := range q.slots {
				delete(p.busy, s)
				if q.out.status == inDoubt {
					p.inDoubtSlots[s]++ // until the outcome is resolved
				}
			}
		}
	}
}

// pickBatch dequeues up to three operations and marks their slots busy.
// Operations on one slot keep their order, and an exclusive one is sent alone.
func (p *Process) pickBatch(member int) (batch []*Queued) {
	used := map[int]bool{}
	var rest []*Queued
	for _, q := range p.queue[member] {
		conflict := len(batch) >= 3 || len(batch) > 0 && (q.alone() || batch[0].alone())
		for _, s := range q.slots {
			conflict = conflict || used[s] || p.busy[s]
		}
		for _, s := range q.slots {
			used[s] = true
		}
		if conflict {
			rest = append(rest, q)
		} else {
			batch = append(batch, q)
		}
	}
	if len(batch) == 0 {
		return nil
	}
	p.queue[member] = rest
	for _, q := range batch {
		for _, s := range q.slots {
			p.busy[s] = true
		}
	}
	return batch
}

// sendBatch allocates stamps for a batch, sends it, and records the outcomes.
func (t *Task) sendBatch(member int, batch []*Queued) {
	w := t.w
	stamps, epoch, ok := t.stampsFor(batch)
	if !ok {
		return
	}
	b := &Batch{W: t.p.closedForManifest(w.members[member])}
	var sw SingleWriter
	if !batch[0].op.excl && !t.p.lastRejected[member] {
		b.atomic, sw = w.coin(0.5), t.p.singleWriterState(member)
		b.last = sw.last
	}
	var sent []*Queued
	for i, q := range batch {
		o := q.build(stamps[i], sw)
		if o == nil || t.p.overtaken(q) {
			b.abandonedStamps = append(b.abandonedStamps, stamps[i])
			continue
		}
		for _, s := range o.mark {
			t.p.slotClocks[s] = max(t.p.slotClocks[s], o.T)
		}
		b.ops = append(b.ops, o)
		sent = append(sent, q)
		q.out = Outcome{status: inDoubt, T: o.T, epoch: epoch}
	}
	if len(b.ops) == 0 {
		return
	}
	t.mayFillBeforeBatch(w.members[member])
	r, ok := t.callMember(w.members[member], w.describe(t.p, member, b.ops), func() any {
		if w.refusesWrites(w.members[member]) {
			return refusal{}
		}
		return w.batch(w.members[member], epoch, b)
	})
	if !ok {
		t.p.singleWriters[member] = SingleWriter{}
		if !w.enabled(inDoubtIsNotMarked) {
			t.markRejected(b, epoch)
		}
		return
	}
	if _, refused := r.(refusal); refused {
		for _, q := range sent {
			q.out = Outcome{status: unsent}
		}
		t.markRejected(b, epoch)
		return
	}
	resp := r.(BatchResponse)
	if resp.wrong {
		for _, q := range sent {
			q.out.status = wrongEpoch
		}
		t.syncEpoch()
		return
	}
	t.recordResults(b, resp, epoch)
	t.p.singleWriters[member].update(w, b, resp)
	t.p.recordSlotChecks(b, resp)
	t.p.lastRejected[member] = resp.at == 0
	for i, q := range sent {
		q.out = resp.outs[i]
	}
}

// stampsFor allocates a stamp for each operation. Sometimes it leaves gaps
// between them, and surrenders the unused stamps.
func (t *Task) stampsFor(batch []*Queued) (stamps []int64, epoch int64, ok bool) {
	if s := batch[0].given; s.T != 0 {
		return []int64{s.T}, s.epoch, true
	}
	step := int64(1)
	if len(batch) > 1 && t.w.coin(0.5) {
		step = 2
	}
	n := step * int64(len(batch))
	T, epoch, ok := t.add(n)
	if !ok {
		return nil, 0, false
	}
	var between []int64
	for i := range n {
		if i%step == 0 {
			stamps = append(stamps, T+1+i)
		} else {
			between = append(between, T+1+i)
		}
	}
	t.markLater(abandonedStamps(between), epoch)
	return stamps, epoch, true
}

// clearInDoubt records that an in-doubt write on the slots was resolved.
func (p *Process) clearInDoubt(slots []int) {
	for _, s := range slots {
		p.inDoubtSlots[s]--
	}
}
