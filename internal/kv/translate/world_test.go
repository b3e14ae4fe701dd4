package translate_test

import (
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// writeModel is one member, several writers with possibly stale views, and the
// expected keyspace.
type writeModel struct {
	*member
	t *rapid.T

	truth etcd
	views []*view // writers' views, latest last
	one   process // one of the writers

	epoch, fence, clock, lock int64
	slotClocks                [slots]int64
	memberState               map[string]history
	slotRev, fenceRev         int64 // member revisions of the last slot clock and fence writes
	lockRev                   int64 // member revision of the last lock write

	used    map[int64]bool // stamps
	base    int64          // below all stamps of the epoch
	highest int64
	// lastAccess is the highest stamp that wrote, deleted, compared or read
	// each key. No lower stamp may commit on that key. Slots, fences and pins
	// exist to enforce this invariant.
	lastAccess map[string]int64
}

// history holds the member revisions at which a key was last changed and
// created. Both are 0 for an absent key.
type history struct{ changed, created int64 }

// imported is the member's content before its first epoch.
var imported = []*mvccpb.KeyValue{
	{Key: []byte("a"), Value: []byte("v"), CreateRevision: 3, ModRevision: 8, Version: 5},
	{Key: []byte("d"), CreateRevision: 9, ModRevision: 9, Version: 1},
	{Key: []byte("e"), Value: []byte("w"), CreateRevision: 2, ModRevision: 4, Version: 3},
}

func newWriteModel(t *rapid.T) *writeModel {
	w := &writeModel{
		t: t, truth: etcd{}, epoch: 1, memberState: map[string]history{}, used: map[int64]bool{}, lastAccess: map[string]int64{}, base: 9, highest: 9,
	}
	w.one.known = map[string]change{}
	w.member = newMember(t, imported...)
	for _, kv := range imported {
		rev := w.get(string(kv.Key), "").Kvs[0].ModRevision
		w.truth[string(kv.Key)], w.memberState[string(kv.Key)] = kv, history{rev, rev}
	}
	w.addView()
	return w
}

func TestTransactionsMatchEtcd(t *testing.T) {
	for i := range 6 {
		t.Run(strconv.Itoa(i), func(t *testing.T) {
			t.Parallel()
			testTransactions(t)
		})
	}
}

func testTransactions(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newWriteModel(t)
		t.Repeat(map[string]func(*rapid.T){
			"":          func(*rapid.T) { w.check() },
			"read":      w.do((*writeModel).addView),
			"batch 1":   w.do((*writeModel).batch),
			"batch 2":   w.do((*writeModel).batch),
			"batch 3":   w.do((*writeModel).batch),
			"exclusive": w.do((*writeModel).exclusive),
			"raise":     w.do((*writeModel).raise),
			"lock":      w.do((*writeModel).toggleLock),
			"lock slot": w.do((*writeModel).toggleSlot),
			"rebuild":   w.do((*writeModel).rebuild),
			"regrant":   w.do((*writeModel).regrant),
		})
	})
}

func (w *writeModel) do(action func(*writeModel)) func(*rapid.T) {
	return func(t *rapid.T) {
		w.t = t
		action(w)
	}
}

func (w *writeModel) rarely(what string) bool { return rapid.IntRange(0, 9).Draw(w.t, what) == 0 }

func (w *writeModel) addView() {
	w.views = append(w.views, w.readView())
	if len(w.views) > 3 {
		w.views = w.views[1:]
	}
}

// stamp returns an unused stamp near the highest one.
func (w *writeModel) stamp() int64 {
	s := max(w.highest+rapid.Int64Range(-6, 3).Draw(w.t, "stamp"), w.base+1)
	for w.used[s] {
		s++
	}
	w.used[s] = true
	w.highest = max(w.highest, s)
	return s
}

func (w *writeModel) raise() {
	if f := w.highest + rapid.Int64Range(-4, 1).Draw(w.t, "fence"); f > w.fence {
		w.fence = f
		w.fenceRev = w.put(format.KeyFence, format.Pair(w.epoch, f))
	}
}

func (w *writeModel) toggleLock() {
	if w.lock == 0 && !w.rarely("lock") {
		return
	}
	w.lock = 1 - w.lock
	w.lockRev = w.put(format.KeyLock, map[int64][]byte{1: infinity}[w.lock])
}

func (w *writeModel) toggleSlot() {
	s := rapid.IntRange(0, slots-1).Draw(w.t, "slot")
	if w.slotClocks[s] == locked {
		w.slotClocks[s] = w.highest
		w.slotRev = w.put(string(format.SlotKey(s)), format.Number(w.highest))
	} else if w.rarely("lock slot") {
		w.slotClocks[s] = locked
		w.put(format.KeyManifest, format.EncodeManifest())
		w.slotRev = w.put(string(format.SlotKey(s)), infinity)
	}
}

func (w *writeModel) rebuild() {
	if w.rarely("rebuild") {
		w.epoch, w.base = w.epoch+1, max(w.clock, w.fence)
		w.fenceRev = w.put(format.KeyFence, format.Pair(w.epoch, w.fence))
	}
}

// regrant changes a lease's record, as its death or a new grant of its ID does.
func (w *writeModel) regrant() {
	if w.rarely("regrant") {
		id := rapid.SampledFrom(leases[2:]).Draw(w.t, "lease")
		w.put(string(format.LeaseKey(id)), format.LeaseRecord{Grant: w.stamp(), Dead: rapid.Bool().Draw(w.t, "dead")}.Encode())
	}
}

// check compares the member with the model.
func (w *writeModel) check() {
	got := w.users()
	require.Len(w.t, got, len(w.truth))
	for key, kv := range w.truth {
		require.True(w.t, proto.Equal(kv, got[key]), "%q is %v, want %v", key, got[key], kv)
	}
	require.Equal(w.t, w.clock, w.member.clock(), "clock")
}

// attempt is one transaction of a writer.
type attempt struct {
	plan *translate.Plan
	view *view
	run  *translate.Run
}

// attempt draws a transaction and evaluates it on the view of p, or of another
// writer if p is nil. It returns nil if the transaction would not write.
func (w *writeModel) attempt(ranged bool, p *process) *attempt {
	req := txns{w.t, w.truth, ranged}.draw()
	if req == nil {
		return nil
	}
	a := &attempt{plan: translate.NewPlan(req, w.ring)}
	if a.plan.Exclusive() != ranged {
		return nil
	}
	if rapid.IntRange(0, 2).Draw(w.t, "read") > 0 {
		w.addView()
	}
	a.view = w.views[max(0, len(w.views)-1-rapid.SampledFrom([]int{0, 0, 1, 2}).Draw(w.t, "views ago"))]
	if p != nil {
		a.view = p.withOwnWrites(w.t, a.view)
	}
	for _, key := range a.plan.Keys {
		if a.plan.RequiresAbsent(key) && w.rarely("guess") {
			a.view = a.view.forget(key)
		}
	}
	var err error
	if a.run, err = a.view.evaluate(a.plan); err != nil {
		_, _, want := a.view.user.run(req, 1)
		require.Equal(w.t, want, err)
		return nil
	}
	if !a.run.Writes(a.view) {
		return nil
	}
	if a.plan.Blind() && rapid.Bool().Draw(w.t, "over other puts") {
		a.view = a.view.withBlindPut(a.plan.Keys[0])
	}
	return a
}

// touched maps each guarded key to whether its header ends up with the stamp.
func (a *attempt) touched() map[string]bool {
	keys := map[string]bool{}
	for _, s := range a.run.Steps {
		switch {
		case s.Put != nil:
			keys[string(s.Put.Key)] = true
		case s.Delete != nil && len(s.Delete.RangeEnd) == 0:
			keys[string(s.Delete.Key)] = false
		}
	}
	for _, k := range a.run.Compared {
		if _, ok := keys[string(k)]; !ok {
			keys[string(k)] = false
		}
	}
	return keys
}

// mixed reports whether the run puts and deletes a key, which one member
// revision must not do.
func (a *attempt) mixed() bool {
	return slices.ContainsFunc(a.run.Steps, func(p translate.Step) bool {
		return p.Put != nil && slices.ContainsFunc(a.run.Steps, func(s translate.Step) bool {
			return s.Delete != nil && translate.Range{Key: s.Delete.Key, End: s.Delete.RangeEnd}.Contains(p.Put.Key)
		})
	})
}

// stale reports whether the writer's view shows that the stamp is too low.
func (a *attempt) stale(stamp int64) bool {
	for key := range a.touched() {
		if kv := a.view.states[key].KV; kv != nil && kv.ModRevision >= stamp {
			return true
		}
	}
	return false
}

// pinned reports whether the state that the writer relied on is unchanged.
func (w *writeModel) pinned(a *attempt, stamp int64) bool {
	for _, id := range a.run.Leases() {
		if a.view.leases[id] != w.records()[id] {
			return false
		}
	}
	for key := range a.touched() {
		known, now := a.view.states[key], w.memberState[key]
		switch {
		case known.KV == nil:
			if now.created != 0 {
				return false
			}
		case known.MemberMod == 0:
			if now.created != known.MemberCreate || w.truth[key].ModRevision >= stamp {
				return false
			}
		case now.created == 0 || now.changed != known.MemberMod:
			return false
		}
	}
	return true
}

// commit applies a transaction to the model and checks the member's response.
func (w *writeModel) commit(a *attempt, stamp int64, out translate.Outcome) {
	for key := range a.touched() {
		require.Greater(w.t, stamp, w.lastAccess[key], "%q was written, deleted, compared or read above the stamp", key)
		w.lastAccess[key] = stamp
	}
	after, want, err := w.truth.run(a.plan.Req, stamp)
	require.NoError(w.t, err)
	reads, results := ranges(want), make([]translate.Result, 0, len(a.run.Steps))
	own := out.Results
	for _, s := range a.run.Steps {
		if s.Range != nil {
			results, reads = append(results, translate.Result{Range: reads[0]}), reads[1:]
		} else {
			results, own = append(results, own[0]), own[1:]
		}
	}
	require.Empty(w.t, own)
	got := a.plan.Response(a.run, stamp, true, results)
	require.True(w.t, proto.Equal(want, got), "%v\nanswered  %v\nwant      %v", a.plan.Req, got, want)
	for _, key := range alphabet {
		before, now := w.truth[key], after[key]
		switch h := w.memberState[key]; {
		case now == nil:
			w.memberState[key] = history{}
		case now != before && (before == nil || now.CreateRevision != before.CreateRevision):
			w.memberState[key] = history{out.MemberRev, out.MemberRev}
		case now != before:
			w.memberState[key] = history{out.MemberRev, h.created}
		}
	}
	w.truth = after
}

// requireRejected checks that a rejection returns the current states of the
// pinned keys.
func (w *writeModel) requireRejected(a *attempt, out translate.Outcome) {
	require.Empty(w.t, out.Results)
	require.Len(w.t, out.States, len(out.Keys))
	require.ElementsMatch(w.t, slices.Collect(mapKeys(a.touched())), strings(out.Keys))
	for i, key := range out.Keys {
		h, kv := w.memberState[string(key)], w.truth[string(key)]
		require.Equal(w.t, h.changed, out.States[i].MemberMod)
		require.Equal(w.t, h.created, out.States[i].MemberCreate)
		require.Equal(w.t, kv != nil, out.States[i].HasValue)
		require.True(w.t, equalKV(kv, out.States[i].KV), "state of %q: %v, want %v", key, out.States[i].KV, kv)
	}
}

func equalKV(a, b *mvccpb.KeyValue) bool {
	return (a == nil) == (b == nil) && proto.Equal(a, b)
}

func mapKeys(m map[string]bool) func(func(string) bool) {
	return func(yield func(string) bool) {
		for k := range m {
			if !yield(k) {
				return
			}
		}
	}
}

func strings(keys [][]byte) (out []string) {
	for _, k := range keys {
		out = append(out, string(k))
	}
	return out
}

func (p batchOp) stamp() int64 { return p.guarded.Stamp }

func (p batchOp) touched() map[string]bool { return p.attempt.touched() }
