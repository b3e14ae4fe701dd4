package main

import (
	"cmp"
	"slices"
)

var (
	epochGuardsMarks   = newRule("mMarkEpoch", "a request that marks rejected stamps is guarded by their epoch")
	inDoubtIsNotMarked = newRule("mMarkDoubt", "a stamp is marked as rejected only after a response, never while it is in doubt")
)

// recordResults caches what a batch committed. If the batch was rejected as a
// whole, it has left no manifest, so its stamps are marked separately.
func (t *Task) recordResults(b *Batch, resp BatchResponse, epoch int64) {
	for i, o := range b.ops {
		if resp.outs[i].status == done {
			t.p.learnOwn(o, resp.at)
		}
	}
	if resp.at == 0 {
		t.markRejected(b, epoch)
	}
}

// markRejected marks all stamps of a batch as not committed.
func (t *Task) markRejected(b *Batch, epoch int64) {
	es := abandonedStamps(b.abandonedStamps)
	for _, o := range b.ops {
		es = append(es, Entry{T: o.T})
	}
	t.markLater(es, epoch)
}

// markLater marks stamps in a background task.
func (t *Task) markLater(es []Entry, epoch int64) {
	if len(es) == 0 {
		return
	}
	t.w.spawn(t.p, false, func(t *Task) {
		if t.w.coin(0.8) {
			t.idle()
		}
		t.mark(es, epoch)
	})
}

// mark sends a manifest to random members until one responds, or until fences
// have closed the stamps.
func (t *Task) mark(es []Entry, epoch int64) {
	w, p := t.w, t.p
	highestStamp := slices.MaxFunc(es, func(a, b Entry) int { return cmp.Compare(a.T, b.T) }).T
	for p.fenced() < highestStamp {
		m := w.members[w.rng.Intn(len(w.members))]
		W := p.closedForManifest(m)
		r, ok := t.callMember(m, "mark", func() any {
			if w.refusesWrites(m) {
				return refusal{}
			}
			if m.epoch == epoch || !w.enabled(epochGuardsMarks) {
				rv := m.revision()
				w.putManifest(m, &rv, Manifest{epoch: epoch, W: W, entries: es}, true)
				m.commit(rv)
			}
			return nil
		})
		if !ok {
			continue
		}
		if _, refused := r.(refusal); refused {
			t.recordAbandoned(es, epoch)
		}
		return
	}
}
