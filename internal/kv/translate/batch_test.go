package translate_test

import (
	"slices"

	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// batchOp is one operation of a batch.
type batchOp struct {
	guarded *translate.Guarded
	attempt *attempt
}

// batch sends a few operations in one batch. Sometimes it splits the batch in
// two, as the write queue does after an error caused by one operation.
func (w *writeModel) batch() {
	epoch := w.epoch
	if w.rarely("other epoch") {
		epoch += rapid.SampledFrom([]int64{-1, 1}).Draw(w.t, "epoch")
	}
	var ops []batchOp
	var by *process
	if rapid.Bool().Draw(w.t, "own") {
		by = &w.one
	}
	writer := by.drawSingleWriter(w.t)
	keys := map[string]bool{}
	for range rapid.IntRange(0, 6).Draw(w.t, "operations") {
		p, ok := w.drawOp(keys, len(ops), by, writer)
		if !ok || by.overtaken(p.guarded) {
			continue
		}
		if ops = append(ops, p); by != nil {
			by.recordSlots(p.guarded)
		}
	}
	var abandoned []int64
	for range rapid.IntRange(0, 2).Draw(w.t, "abandoned") {
		abandoned = append(abandoned, w.stamp())
	}
	if len(ops) > 1 && w.rarely("split") {
		w.send(epoch, ops[:len(ops)/2], abandoned, by, writer)
		ops, abandoned = ops[len(ops)/2:], nil
	}
	if len(ops)+len(abandoned) > 0 {
		w.send(epoch, ops, abandoned, by, writer)
	}
}

// drawOp draws an operation that shares no key with the rest of the batch.
func (w *writeModel) drawOp(keys map[string]bool, index int, by *process, writer *translate.SingleWriter) (batchOp, bool) {
	a := w.attempt(false, by)
	if a == nil || slices.ContainsFunc(a.plan.Keys, func(k []byte) bool { return keys[string(k)] }) {
		return batchOp{}, false
	}
	for _, k := range a.plan.Keys {
		keys[string(k)] = true
	}
	stamp := w.stamp()
	a.run.SingleWriter = writer
	g, err := a.plan.Guard(a.run, a.view.state, stamp, index, w.ring.Slot)
	switch {
	case a.mixed():
		require.ErrorIs(w.t, err, translate.ErrRounds)
		return batchOp{}, false
	case a.stale(stamp):
		require.ErrorIs(w.t, err, translate.ErrStale)
		return batchOp{}, false
	}
	require.NoError(w.t, err)
	return batchOp{guarded: g, attempt: a}, true
}

// send sends one batch and checks all its effects.
func (w *writeModel) send(epoch int64, ops []batchOp, abandoned []int64, by *process, writer *translate.SingleWriter) {
	before := w.get("\x00", "").Header.Revision
	b := translate.Batch{Epoch: epoch, Closed: knownClosed, Abandoned: abandoned, ReadsManifest: by != nil && writer == nil}
	if len(ops) > 0 {
		b.SingleWriter = writer
	}
	alone := w.singleWriterHolds(b.SingleWriter)
	low, high := int64(locked), int64(0)
	for _, p := range ops {
		b.Ops = append(b.Ops, p.guarded)
		low, high = min(low, p.stamp()), max(high, p.stamp())
	}
	for _, s := range abandoned {
		high = max(high, s)
	}
	b.Flat = len(ops) > 0 && b.CanFlatten(128) && rapid.Bool().Draw(w.t, "flat")
	resp := w.member.send(b.Request())
	if by != nil {
		if by.recordResponse(&b, resp); writer != nil {
			writer.Last = by.writer.Last
		}
	}
	outs, marks, err := b.Decode(resp)
	if epoch != w.epoch {
		got, ok := wrongEpoch(err)
		require.True(w.t, ok)
		require.Equal(w.t, w.epoch, got)
		require.Equal(w.t, before, resp.Header.Revision, "something was written")
		return
	}
	require.NoError(w.t, err)
	fenced := len(ops) > 0 && (w.fence >= low || w.lock != 0)
	if marks {
		require.Equal(w.t, before, resp.Header.Revision, "a batch that is rejected as a whole must write nothing")
		w.mark(&b, outs)
	} else if by != nil {
		by.checkedSlots.Record(&b, outs)
	}
	require.Equal(w.t, before+1, w.get("\x00", "").Header.Revision)
	entries, clocks := w.marks(before + 1)
	require.Len(w.t, entries, len(ops)+len(abandoned))
	for _, s := range abandoned {
		require.Equal(w.t, format.Mark{Stamp: s, Kind: format.MarkAbandoned}, entries[s])
	}
	w.clock = max(w.clock, high)
	w.checkOutcomes(ops, outs, entries, b.Flat || !alone, alone, fenced)
	if by != nil {
		for i, p := range ops {
			if outs[i].Committed {
				w.learn(by, p.attempt, outs[i].MemberRev)
			}
		}
	}
	w.checkSlotClocks(ops, outs, !marks, clocks)
	if len(clocks) > 0 {
		w.slotRev = before + 1
	}
}

// mark writes the marks of a batch that was rejected as a whole. It first
// checks that the request writes nothing in the wrong epoch.
func (w *writeModel) mark(b *translate.Batch, outs []translate.Outcome) {
	before := w.get("\x00", "").Header.Revision
	late := *b
	late.Epoch--
	got, ok := wrongEpoch(late.DecodeMark(outs, 128, w.member.send(late.Mark(outs, 128))))
	require.True(w.t, ok)
	require.Equal(w.t, w.epoch, got)
	require.Equal(w.t, before, w.get("\x00", "").Header.Revision, "something was written")
	require.NoError(w.t, b.DecodeMark(outs, 128, w.member.send(b.Mark(outs, 128))))
}

// checkOutcomes checks the outcome of each operation. All guards are evaluated
// on the state before the batch.
func (w *writeModel) checkOutcomes(ops []batchOp, outs []translate.Outcome, entries map[int64]format.Mark, flat, alone, fenced bool) {
	require.Len(w.t, outs, len(ops))
	commits := make([]bool, len(ops))
	for i, p := range ops {
		commits[i] = alone && w.guardsHold(p)
	}
	all := !slices.Contains(commits, false)
	rev := w.get("\x00", "").Header.Revision
	for i, p := range ops {
		out, e, rejection := outs[i], entries[p.stamp()], format.MarkPinned
		if fenced {
			rejection = format.MarkFenced
		}
		require.Equal(w.t, !fenced && commits[i] && (all || !flat), out.Committed, "stamp %d: %v", p.stamp(), p.guarded.Txn)
		if !fenced {
			require.Equal(w.t, rev, out.MemberRev)
		}
		require.Equal(w.t, fenced, out.Fenced)
		require.Equal(w.t, flat && !all && !fenced, out.WithBatch)
		if out.Committed {
			require.Equal(w.t, format.Mark{Stamp: p.stamp(), Kind: format.MarkCommitted, Names: p.guarded.Names}, e)
			require.Len(w.t, e.Names, len(p.touched()))
			for _, n := range e.Names {
				require.Contains(w.t, p.touched(), string(n.Key))
			}
			w.commit(p.attempt, p.stamp(), out)
			continue
		}
		require.Equal(w.t, format.Mark{Stamp: p.stamp(), Kind: rejection}, e)
		if fenced {
			require.Empty(w.t, out.Keys)
		} else {
			w.requireRejected(p.attempt, out)
		}
	}
}

func (w *writeModel) guardsHold(p batchOp) bool {
	return w.slotsBelow(p.touched(), p.stamp()) && w.pinned(p.attempt, p.stamp())
}

func (w *writeModel) slotsBelow(keys map[string]bool, stamp int64) bool {
	for key := range keys {
		if w.slotClocks[w.ring.Slot([]byte(key))] >= stamp {
			return false
		}
	}
	return true
}

// checkSlotClocks checks that the batch set exactly the slot clocks of the keys
// that it protects without writing a header. An applied batch raises a shared
// clock regardless of its operations' outcomes.
func (w *writeModel) checkSlotClocks(ops []batchOp, outs []translate.Outcome, applied bool, got map[int]int64) {
	want, setters := map[int]int64{}, map[int][]int64{}
	for i, p := range ops {
		for key, headed := range p.touched() {
			s := w.ring.Slot([]byte(key))
			if headed || slices.Contains(setters[s], p.stamp()) {
				continue
			}
			if setters[s] = append(setters[s], p.stamp()); outs[i].Committed {
				want[s] = p.stamp()
			}
		}
	}
	for s, stamps := range setters {
		if high := slices.Max(stamps); applied && len(stamps) > 1 && w.slotClocks[s] < high {
			want[s] = high
		}
	}
	require.Equal(w.t, want, got, "slot clocks")
	for s, stamp := range want {
		w.slotClocks[s] = stamp
	}
}
