package translate_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// exclusive sends a transaction with range compares or range deletes.
func (w *writeModel) exclusive() {
	a := w.attempt(true, nil)
	if a == nil {
		return
	}
	epoch, stamp := w.epoch, w.stamp()
	if rapid.Bool().Draw(w.t, "above all") {
		stamp = w.highest + 1
		w.highest, w.used[stamp] = stamp, true
	}
	if w.rarely("other epoch") {
		epoch += rapid.SampledFrom([]int64{-1, 1}).Draw(w.t, "epoch")
	}
	x, err := a.plan.BuildExclusive(a.run, a.view.state, a.view.rev, stamp, epoch, knownClosed, w.ring.Slot)
	switch {
	case a.mixed():
		require.ErrorIs(w.t, err, translate.ErrRounds)
		return
	case a.stale(stamp):
		require.ErrorIs(w.t, err, translate.ErrStale)
		return
	}
	require.NoError(w.t, err)
	before := w.get("\x00", "").Header.Revision
	resp := w.member.send(x.Txn)
	out, err := x.Decode(resp)
	if epoch != w.epoch {
		got, ok := wrongEpoch(err)
		require.True(w.t, ok)
		require.Equal(w.t, w.epoch, got)
		require.Equal(w.t, before, resp.Header.Revision, "something was written")
		return
	}
	require.NoError(w.t, err)
	require.Equal(w.t, before+1, out.MemberRev)
	commits := w.lock == 0 && w.fence < stamp && w.clock < stamp && !slices.Contains(w.slotClocks[:], locked) &&
		w.pinned(a, stamp) && w.rangesPinned(a)
	require.Equal(w.t, commits, out.Committed)
	marks, clocks := w.marks(out.MemberRev)
	require.Empty(w.t, clocks)
	require.Len(w.t, marks, 1)
	w.clock = max(w.clock, stamp)
	if !out.Committed {
		require.Equal(w.t, format.Mark{Stamp: stamp, Kind: format.MarkPinned}, marks[stamp])
		w.requireRejected(a, out)
		return
	}
	require.Equal(w.t, format.MarkExclusive, marks[stamp].Kind)
	w.fence, w.fenceRev = stamp, out.MemberRev
	gotEpoch, gotFence := w.pair(format.KeyFence)
	require.Equal(w.t, []int64{w.epoch, stamp}, []int64{gotEpoch, gotFence})
	w.recordRangeAccess(a, stamp)
	w.commit(a, stamp, out)
}

// rangesPinned reports whether the compared ranges have had no put, and cannot
// have had a delete, since the writer read them.
func (w *writeModel) rangesPinned(a *attempt) bool {
	if len(a.plan.Compared) == 0 {
		return true
	}
	for _, r := range a.plan.Compared {
		for _, key := range w.truth.keys(r.Key, r.End) {
			if w.memberState[key].changed > a.view.rev {
				return false
			}
		}
	}
	return w.slotRev <= a.view.rev && w.fenceRev <= a.view.rev && w.lockRev <= a.view.rev
}

// recordRangeAccess checks and updates lastAccess for the keys in compared and
// deleted ranges.
func (w *writeModel) recordRangeAccess(a *attempt, stamp int64) {
	touched := a.touched()
	for _, key := range alphabet {
		_, single := touched[key]
		in := func(r translate.Range) bool { return r.Contains([]byte(key)) }
		if !single && slices.ContainsFunc(slices.Concat(a.plan.Compared, a.plan.Deleted), in) {
			require.Greater(w.t, stamp, w.lastAccess[key], "%q was written, deleted, compared or read above the stamp", key)
			w.lastAccess[key] = stamp
		}
	}
}

// compared returns a transaction that compares the range from "a" to "c" with a
// high revision, and puts "d".
func compared() *pb.TxnRequest {
	req := kvtest.PutTxn("d", "")
	req.Compare = []*pb.Compare{{
		Key: []byte("a"), RangeEnd: []byte("c"), Target: pb.Compare_MOD, Result: pb.Compare_LESS,
		TargetUnion: &pb.Compare_ModRevision{ModRevision: 1000},
	}}
	return req
}

// commitExclusive evaluates an exclusive transaction on v and sends it.
func (m *member) commitExclusive(req *pb.TxnRequest, v *view, stamp int64) translate.Outcome {
	m.t.Helper()
	return m.commitExclusiveIfQuiet(req, v, stamp, 0)
}

// commitExclusiveIfQuiet is commitExclusive with Run.SlotsFreeAt.
func (m *member) commitExclusiveIfQuiet(req *pb.TxnRequest, v *view, stamp, slotsFreeAt int64) translate.Outcome {
	m.t.Helper()
	plan := translate.NewPlan(req, m.ring)
	require.True(m.t, plan.Exclusive())
	run, err := v.evaluate(plan)
	require.NoError(m.t, err)
	run.SlotsFreeAt = slotsFreeAt
	x, err := plan.BuildExclusive(run, v.state, v.rev, stamp, 1, knownClosed, m.ring.Slot)
	require.NoError(m.t, err)
	out, err := x.Decode(m.send(x.Txn))
	require.NoError(m.t, err)
	return out
}

// A compared range is pinned, including its absent keys.
func TestComparedRangesArePinned(t *testing.T) {
	for name, tt := range map[string]struct {
		change  func(m *member)
		commits bool
	}{
		"nothing":                  {func(*member) {}, true},
		"a put outside it":         {func(m *member) { m.commit(kvtest.PutTxn("e", ""), m.readView(), 20) }, true},
		"a put of a key in it":     {func(m *member) { m.commit(kvtest.PutTxn("a", "new"), m.readView(), 20) }, false},
		"a put of a new key in it": {func(m *member) { m.commit(kvtest.PutTxn("b", ""), m.readView(), 20) }, false},
		"a delete":                 {func(m *member) { m.commit(remove("a", ""), m.readView(), 20) }, false},
		"an exclusive delete":      {func(m *member) { m.commitExclusive(remove("a", "b"), m.readView(), 20) }, false},
		"a fence above":            {func(m *member) { m.put(format.KeyFence, format.Pair(1, 30)) }, false},
		"a commit above":           {func(m *member) { m.commit(kvtest.PutTxn("e", ""), m.readView(), 40) }, false},
		"a locked slot": {func(m *member) {
			m.put(string(format.SlotKey(0)), infinity)
		}, false},
	} {
		m := newMember(t)
		require.True(t, m.commit(kvtest.PutTxn("a", "old"), m.readView(), 10).Committed)
		v := m.readView()
		tt.change(m)
		require.Equal(t, tt.commits, m.commitExclusive(compared(), v, 30).Committed, name)
	}
}

// The manifest stands in for the slots, but only for the revisions after SlotsFreeAt.
func TestTheManifestGuardsAQuietMember(t *testing.T) {
	lockSlot := func(m *member) { m.send(kvtest.Txn(kvtest.Put(format.SlotKey(0), infinity), translate.PutManifest())) }
	deleteKey := func(m *member) { m.commit(remove("a", ""), m.readView(), 20) }
	nothing := func(*member) {}
	for name, tt := range map[string]struct {
		before, after func(m *member) // SlotsFreeAt, but after the read
		commits       bool
	}{
		"nothing":           {nothing, nothing, true},
		"an earlier put":    {func(m *member) { m.commit(kvtest.PutTxn("e", ""), m.readView(), 20) }, nothing, true},
		"an earlier delete": {deleteKey, nothing, false},
		"a later delete":    {nothing, deleteKey, false},
		"a later lock":      {nothing, lockSlot, false},
	} {
		m := newMember(t)
		require.True(t, m.commit(kvtest.PutTxn("a", "old"), m.readView(), 10).Committed)
		v := m.readView()
		tt.before(m)
		freeAt := m.readView().rev
		tt.after(m)
		require.Equal(t, tt.commits, m.commitExclusiveIfQuiet(compared(), v, 30, freeAt).Committed, name)
	}
}

// A range within one slot depends on that slot and on those of the transaction's keys.
func TestOnlyAnExclusiveTransactionsOwnSlotsAreGuarded(t *testing.T) {
	ring, err := keyspace.NewRing([]string{"m"}, slots, keyspace.Policy{Segments: 1})
	require.NoError(t, err)
	req := both(remove("p/", "p0"), kvtest.PutTxn("a", "v"))
	for slot := range slots {
		m := newMember(t)
		m.ring = ring
		m.put(string(format.SlotKey(slot)), infinity)
		own := slot == ring.Slot([]byte("p/")) || slot == ring.Slot([]byte("a"))
		require.Equal(t, !own, m.commitExclusive(req, m.readView(), 10).Committed, "slot %d is locked", slot)
	}
}

// A range delete requires only that its stamp is the highest and that nothing
// is locked.
func TestDeletedRangesAreNotPinned(t *testing.T) {
	m := newMember(t)
	v := m.readView()
	require.True(t, m.commit(kvtest.PutTxn("a", ""), v, 10).Committed)
	require.True(t, m.commit(kvtest.PutTxn("b", ""), v, 11).Committed)
	require.True(t, m.commit(remove("b", ""), m.readView(), 12).Committed)
	out := m.commitExclusive(remove("a", "c"), v, 20)
	require.True(t, out.Committed)
	require.Equal(t, int64(1), out.Results[0].Deleted)
	require.False(t, m.commit(kvtest.PutTxn("c", ""), v, 15).Committed, "its fence must reject lower stamps")
	m.put(string(format.SlotKey(0)), infinity)
	require.False(t, m.commitExclusive(remove("a", "c"), v, 30).Committed)
}
