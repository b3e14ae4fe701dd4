// Package logmodel generates the etcd histories that correct metaetcd writers could
// leave on the members (the clusters that hold the keys), at random or from a script.
// The tests of packages mergedlog and history use those histories as input, and make
// their own assertions. The generator uses none of the code that writes to real
// members.
package logmodel

import (
	"fmt"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

const (
	// KeysPerMember is the number of each member's keys. Two share a slot.
	KeysPerMember = 4
	// WholeMember stands for the member lock among slots, as in package mergedlog.
	WholeMember = -1
)

// Config describes a Cluster.
type Config struct {
	Members int
	// OneEpoch keeps the cluster in epoch 0. Its clock records have a closed revision.
	OneEpoch bool
	// CutNames shortens some of the keys in manifests.
	CutNames bool
}

// Cluster is a cluster that obeys the protocol: a clock, and members with
// their own histories.
type Cluster struct {
	T         *rapid.T // nil if nothing is random
	cfg       Config
	Members   []*Member
	Epoch     int64
	Clock     int64
	claimed   int // members that the current rebuild has moved to the next epoch, or -1
	InFlight  []Allocation
	Committed []Event
	crossTxns []*crossTxn
	OnSend    func(member int, f Allocation, txn *pb.TxnRequest)
	nextValue int
}

// Allocation is a stamp and its epoch.
type Allocation struct{ Epoch, Stamp int64 }

// pendingRequest is a stamp and the operation that it will apply, unless
// rejected, to keys i and i+1, which share a slot.
type pendingRequest struct {
	Allocation
	i, kind int
}

// New returns a cluster whose members have no revisions.
func New(t *rapid.T, cfg Config) *Cluster {
	w := &Cluster{T: t, cfg: cfg, Epoch: 1, Clock: 1, claimed: -1}
	if cfg.OneEpoch {
		w.Epoch = 0
	}
	for i := range cfg.Members {
		w.Members = append(w.Members, &Member{w: w, ID: i, State: State{Epoch: w.Epoch}, slots: map[int]int64{}})
	}
	return w
}

// Draw returns a number in [0, n). In a script it is n-1, which leaves out whatever is optional.
func (w *Cluster) Draw(n int) int {
	if w.T == nil {
		return n - 1
	}
	return rapid.IntRange(0, n-1).Draw(w.T, "n")
}

// Key returns one of a member's keys.
func Key(member, i int) string { return fmt.Sprintf("k%d/%d", i, member) }

// SlotOf returns the slot of a Key. Divided by 100, it is the key's member.
func SlotOf(key []byte) int {
	var i, member int
	if _, err := fmt.Sscanf(string(key), "k%d/%d", &i, &member); err != nil {
		panic(err)
	}
	return member*100 + i/2
}

// Step performs one random action.
func (w *Cluster) Step() {
	m := w.Members[w.Draw(len(w.Members))]
	switch x := w.Draw(28); {
	case x < 6:
		w.allocate(1 + w.Draw(5))
	case x < 13:
		w.batch(m)
	case x < 14:
		w.exclusive(m)
	case x < 16:
		w.abandon(m)
	case x < 17 && len(w.InFlight) > 0:
		w.pick() // its writer crashes
	case x < 18:
		w.Raise(m, w.Epoch, 1+int64(w.Draw(int(w.Clock))))
	case x < 24:
		w.stepCrossTxn()
	case x < 25:
		w.rebuild()
	case x < 26:
		w.send(m)
	default:
		w.Arrive(m)
	}
}

func (w *Cluster) allocate(n int) {
	if w.Rebuilding() {
		return
	}
	for range n {
		w.Clock++
		w.InFlight = append(w.InFlight, Allocation{w.Epoch, w.Clock})
	}
}

// pick removes an in-flight stamp and returns it, preferring older ones.
func (w *Cluster) pick() Allocation {
	i := min(w.Draw(len(w.InFlight)), w.Draw(len(w.InFlight)))
	f := w.InFlight[i]
	w.InFlight = slices.Delete(w.InFlight, i, i+1)
	return f
}

// rebuild advances the replacement of a lost coordinator by one step.
func (w *Cluster) rebuild() {
	if w.claimed < 0 {
		if w.cfg.OneEpoch || w.Draw(3) > 0 {
			return
		}
		w.claimed = 0
	}
	if w.claimed < len(w.Members) {
		m := w.Members[w.claimed]
		t := m.Begin()
		t.Fence(w.Epoch+1, m.State.Fence)
		t.Commit()
		w.claimed++
		return
	}
	w.Epoch++
	w.Clock = 1
	for _, m := range w.Members {
		w.Clock = max(w.Clock, m.State.Clock, m.State.Fence)
	}
	w.claimed = -1
}

// Rebuilding reports whether the coordinator is lost.
func (w *Cluster) Rebuilding() bool { return w.claimed >= 0 }

// FinishRebuild completes the replacement of a lost coordinator, if there is one.
func (w *Cluster) FinishRebuild() {
	for w.Rebuilding() {
		w.rebuild()
	}
}

// KnownClosed returns a revision that a writer may know to be closed. No stamp
// at or below it can still commit in this epoch.
func (w *Cluster) KnownClosed() int64 {
	closed := w.Clock
	for _, f := range w.InFlight {
		closed = min(closed, f.Stamp-1)
	}
	for _, m := range w.Members {
		for _, r := range m.Pending {
			closed = min(closed, r.Stamp-1)
		}
	}
	for _, x := range w.crossTxns {
		if x.stamp > 0 {
			closed = min(closed, x.stamp-1)
		}
	}
	if w.Draw(2) == 0 {
		closed = int64(w.Draw(int(closed) + 1))
	}
	return closed
}

// Raised says that a fence holds at a member revision.
type Raised struct {
	Member            int
	Epoch, Fence, Rev int64
}

// Raise raises the member's fence. ok is false if the epoch differs.
func (w *Cluster) Raise(m *Member, epoch, fence int64) (r Raised, ok bool) {
	if m.State.Epoch != epoch {
		return r, false
	}
	if m.State.Fence < fence {
		t := m.Begin()
		t.Fence(epoch, fence)
		t.Commit()
	}
	return Raised{m.ID, epoch, fence, m.State.Rev}, true
}

func (w *Cluster) abandon(m *Member) {
	if len(w.InFlight) == 0 {
		return
	}
	if f := w.pick(); f.Epoch == m.State.Epoch {
		t := m.Begin()
		t.Mark(f.Stamp, format.MarkAbandoned)
		t.Commit()
	}
}

// rejectBatch rejects a whole batch. One manifest marks all its stamps.
func (w *Cluster) rejectBatch(m *Member) {
	var stamps []int64
	for len(stamps) < 3 && len(w.InFlight) > 0 {
		f := w.pick()
		if w.OnSend != nil {
			w.OnSend(m.ID, f, nil)
		}
		if f.Epoch == m.State.Epoch {
			stamps = append(stamps, f.Stamp)
		}
	}
	if len(stamps) == 0 {
		return
	}
	t := m.Begin()
	for _, s := range stamps {
		t.Mark(s, format.MarkPinned)
	}
	t.Commit()
}

// batch commits some stamps on the member, one operation each, on disjoint
// slots.
func (w *Cluster) batch(m *Member) {
	if w.Draw(6) == 0 {
		w.rejectBatch(m)
		return
	}
	t := m.Begin()
	free := []int{0, 2}
	for len(free) > 0 && len(w.InFlight) > 0 {
		i := free[0]
		free = free[1:]
		f := w.pick()
		if w.OnSend != nil {
			w.OnSend(m.ID, f, nil)
		}
		if w.Draw(8) == 0 || f.Epoch != m.State.Epoch {
			continue // lost or from another epoch: no mark
		}
		w.operation(t, f.Stamp, i, w.Draw(kinds))
	}
	t.Commit()
}

// send sends the member a request that arrives later.
func (w *Cluster) send(m *Member) {
	if len(w.InFlight) == 0 {
		return
	}
	r := pendingRequest{w.pick(), 2 * w.Draw(2), w.Draw(kinds)}
	if w.OnSend != nil {
		w.OnSend(m.ID, r.Allocation, w.wouldPut(m, r))
	}
	m.Pending = append(m.Pending, r)
}

// Arrive delivers a pending request to the member, or loses it.
func (w *Cluster) Arrive(m *Member) {
	if len(m.Pending) == 0 {
		return
	}
	i := w.Draw(len(m.Pending))
	r := m.Pending[i]
	m.Pending = slices.Delete(m.Pending, i, i+1)
	if w.Draw(4) == 0 || r.Epoch != m.State.Epoch {
		return
	}
	t := m.Begin()
	w.operation(t, r.Stamp, r.i, r.kind)
	t.Commit()
}

// wouldPut returns the puts that an operation makes if it commits.
func (w *Cluster) wouldPut(m *Member, r pendingRequest) *pb.TxnRequest {
	a, b := []byte(Key(m.ID, r.i)), []byte(Key(m.ID, r.i+1))
	slot := format.SlotKey(SlotOf(a))
	keys := [kinds][][]byte{{a}, {a}, {a}, {a, b}, {slot}, {a, slot}, {}, {slot}}[r.kind]
	txn := &pb.TxnRequest{}
	for i, key := range keys {
		op := kvtest.Put(key, "")
		if i > 0 { // nested puts count too
			op = request.Txn(kvtest.Txn(op))
		}
		txn.Success = append(txn.Success, op)
	}
	return txn
}

// kinds is the number of operation kinds.
const kinds = 8

// operation applies one operation to keys i and i+1, which share a slot.
func (w *Cluster) operation(t *Txn, stamp int64, i, kind int) {
	m := t.m
	a, b := Key(m.ID, i), Key(m.ID, i+1)
	slot := SlotOf([]byte(a))
	switch {
	case m.State.Fence >= stamp, m.holder != nil:
		t.Mark(stamp, format.MarkFenced)
		return
	case m.slots[slot] >= stamp, stampOf(m.keys[a]) >= stamp, stampOf(m.keys[b]) >= stamp:
		t.Mark(stamp, format.MarkPinned)
		return
	}
	switch kind {
	case 0, 1, 2:
		t.Put(a, stamp)
	case 3:
		t.Put(a, stamp)
		t.Put(b, stamp)
	case 4:
		t.Del(a, stamp)
		t.Slot(slot, stamp)
	case 5:
		t.Put(a, stamp)
		t.Del(b, stamp)
		t.Slot(slot, stamp)
	case 6:
		t.Mark(stamp, format.MarkCommitted)
		t.name(stamp, format.Name{Touch: format.TouchCompare, Key: []byte(a)})
	case 7:
		t.DelRange(i, i+1, stamp)
		t.Slot(slot, stamp)
	}
}

// exclusive sends the member an exclusive transaction.
func (w *Cluster) exclusive(m *Member) {
	if len(w.InFlight) == 0 {
		return
	}
	f := w.pick()
	if f.Epoch != m.State.Epoch {
		return
	}
	t := m.Begin()
	switch {
	case m.State.Fence >= f.Stamp, m.holder != nil:
		t.Mark(f.Stamp, format.MarkFenced)
	case m.State.Clock >= f.Stamp, m.slotLocked():
		t.Mark(f.Stamp, format.MarkPinned)
	case w.Draw(3) == 0:
		t.Put(Key(m.ID, 0), f.Stamp)
		t.DelRange(1, KeysPerMember-1, f.Stamp)
		t.Mark(f.Stamp, format.MarkExclusive)
		t.Fence(f.Epoch, f.Stamp)
	default:
		for i := range KeysPerMember {
			switch w.Draw(4) {
			case 0:
				t.Put(Key(m.ID, i), f.Stamp)
			case 1, 2:
				t.Del(Key(m.ID, i), f.Stamp)
			}
		}
		if w.Draw(3) == 0 {
			t.delRest(f.Stamp)
		}
		t.Mark(f.Stamp, format.MarkExclusive)
		t.Fence(f.Epoch, f.Stamp)
	}
	t.Commit()
}
