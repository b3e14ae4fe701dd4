package mergedlog

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/testutil/logmodel"
)

// model is a naive log that recomputes everything from the full history.
type model struct {
	t      *rapid.T
	w      *logmodel.Cluster
	log    *Log
	tight  bool // the log may have evicted events
	scoped bool // the log sees only some user keys

	opened    []int64 // member revision; -1: not open
	at        []MemberState
	raises    []logmodel.Raised
	seen      map[int64]bool
	parts     map[int64][]bool // delivered, by stamp
	start     int64
	closed    int64
	compacted int64
	inDoubt   []inDoubtStamp
}

type inDoubtStamp struct {
	member int
	logmodel.Allocation
}

func newModel(t *rapid.T) *model {
	bound := rapid.SampledFrom([]int{indexBound, 4, 7}).Draw(t, "bound")
	maxBytes := rapid.SampledFrom([]int64{0, 3 * perEvent, 12 * perEvent}).Draw(t, "bytes")
	n := rapid.IntRange(1, 4).Draw(t, "members")
	m := &model{
		t: t, w: logmodel.New(t, logmodel.Config{Members: n}), tight: maxBytes > 0, scoped: rapid.Bool().Draw(t, "scoped"), seen: map[int64]bool{}, parts: map[int64][]bool{},
		log: newLog(Config{Members: n, SlotOf: logmodel.SlotOf, MaxBytes: maxBytes}, bound),
		at:  make([]MemberState, n), opened: make([]int64, n),
	}
	for i := range n {
		m.opened[i] = -1
	}
	m.w.OnSend = func(member int, f logmodel.Allocation, _ *pb.TxnRequest) {
		if m.opened[member] >= 0 && m.w.Draw(3) == 0 {
			m.log.cfg.InDoubt.Track(member, f.Epoch, Sent{Stamp: f.Stamp})
			m.inDoubt = append(m.inDoubt, inDoubtStamp{member, f})
		}
	}
	return m
}

func (m *model) open(i int) {
	s := MemberState(m.w.Members[i].State)
	m.opened[i], m.at[i] = s.Rev, s
	m.log.Open(i, s, heldOn(m.w.Members[i])...)
}

// deliver appends up to n of the member's revisions to the log.
func (m *model) deliver(i, n int) {
	wm := m.w.Members[i]
	var revs []MemberRevision
	for ; n > 0 && m.at[i].Rev < wm.State.Rev; n-- {
		r := wm.History[m.at[i].Rev]
		for _, mk := range r.Marks {
			m.seen[mk.Stamp] = true
		}
		m.notePart(r.Part)
		fence := max(m.at[i].Fence, r.After.Fence)
		m.at[i] = MemberState(r.After)
		m.at[i].Fence = fence
		m.noteRaises()
		revs = append(revs, m.scope(deliverable(wm, r.After.Rev)))
	}
	require.NoError(m.t, m.log.Append(i, revs))
	m.advance()
}

func (m *model) noteRaises() {
	m.raises = slices.DeleteFunc(m.raises, func(r logmodel.Raised) bool {
		at := &m.at[r.Member]
		if m.opened[r.Member] < 0 || at.Rev < r.Rev {
			return false
		}
		if at.Epoch == r.Epoch {
			at.Fence = max(at.Fence, r.Fence)
		}
		return true
	})
}

func (m *model) raiseFence(i int, fence int64) {
	if r, ok := m.w.Raise(m.w.Members[i], m.w.Epoch, fence); ok {
		m.raises = append(m.raises, r)
		m.noteRaises()
		m.log.FenceHolds(r.Member, r.Epoch, r.Fence, r.Rev)
		m.advance()
	}
}

func (m *model) minFence() int64 {
	f := m.at[0].Fence
	for _, s := range m.at {
		f = min(f, s.Fence)
	}
	return f
}

// advance computes W from its definition and checks the log against it.
func (m *model) advance() {
	if m.start == 0 {
		return
	}
	for (m.seen[m.closed+1] || m.closed+1 <= m.minFence()) && !m.partial(m.closed+1) {
		m.closed++
	}
	require.Equal(m.t, m.closed, m.log.Closed(), "closed revision")
}

// startUp follows the steps of a starting process.
func (m *model) startUp() {
	for m.start == 0 {
		m.w.FinishRebuild()
		c := m.w.Clock
		for i := range m.w.Members {
			m.raiseFence(i, c)
			for range m.w.Draw(3) {
				m.w.Step()
			}
		}
		for i := range m.w.Members {
			if m.w.Draw(4) > 0 {
				m.deliver(i, 1000)
			}
		}
		if m.minFence() >= c {
			m.w.FinishDecided(c)
			for i := range m.w.Members {
				m.deliver(i, 1<<30)
			}
			for i, wm := range m.w.Members {
				require.Equal(m.t, wm.State.Rev, m.at[i].Rev)
			}
		}
		err := m.log.Start(c)
		if m.minFence() < c {
			require.ErrorIs(m.t, err, ErrNotFenced)
			continue
		}
		require.NoError(m.t, err)
		m.start, m.closed = c, c
		maps.DeleteFunc(m.parts, func(stamp int64, _ []bool) bool { return stamp <= c })
		m.advance()
	}
}

// released returns the events that Since must return: those in (start, closed],
// ordered by stamp and then by commit order.
func (m *model) released() (evs []logmodel.Event) {
	for _, e := range m.w.InOrder() {
		if e.Stamp > m.start && e.Stamp <= m.closed {
			evs = append(evs, e)
		}
	}
	return evs
}

// stateAt replays all committed events up to r.
func (m *model) stateAt(r int64) map[string]string {
	state := map[string]string{}
	for _, e := range m.w.InOrder() {
		switch {
		case e.Stamp > r:
		case e.Del:
			delete(state, string(e.Kv.Key))
		default:
			state[string(e.Kv.Key)] = kvString(e.Kv)
		}
	}
	return state
}

func (m *model) base(member int, rev int64) map[string]string {
	state := map[string]string{}
	for key, kv := range m.w.Members[member].At(rev).Keys {
		state[key] = kvString(logmodel.UserView(kv))
	}
	return state
}

func (m *model) randomRange() (key, end []byte) {
	at := func() []byte {
		return []byte(logmodel.Key(m.w.Draw(len(m.w.Members)), m.w.Draw(logmodel.KeysPerMember)))
	}
	switch m.w.Draw(4) {
	case 0:
		return []byte{0}, []byte{0}
	case 1:
		return at(), nil
	case 2:
		return at(), []byte{0}
	}
	return at(), at()
}

func inRange(k, key, end []byte) bool {
	switch {
	case len(end) == 0:
		return bytes.Equal(k, key)
	case bytes.Equal(end, []byte{0}):
		return bytes.Compare(k, key) >= 0
	}
	return bytes.Compare(key, k) <= 0 && bytes.Compare(k, end) < 0
}

func (m *model) outcome(d inDoubtStamp) (Outcome, bool) {
	at := m.at[d.member]
	for _, r := range m.w.Members[d.member].History[m.opened[d.member]:at.Rev] {
		for _, mk := range r.Marks {
			if mk.Stamp == d.Stamp && r.Before.Epoch == d.Epoch {
				o := Outcome{Kind: Rejected, Reason: mk.Kind, Rev: r.After.Rev}
				if mk.Kind.Committed() {
					o.Kind = Committed
				}
				return o, true
			}
		}
	}
	return Outcome{Kind: Dead}, at.Fence >= d.Stamp || at.Epoch > d.Epoch
}

func (m *model) step() {
	i := m.w.Draw(len(m.w.Members))
	advanced, was := m.log.Advanced(), m.closed
	switch x := m.w.Draw(20); {
	case x < 10:
		m.w.Step()
	case x < 17:
		m.deliver(i, 1+m.w.Draw(4))
	case x < 18:
		m.raiseFence(i, 1+int64(m.w.Draw(int(m.w.Clock))))
	case x < 19:
		for i := range m.w.Members {
			m.raiseFence(i, m.w.Clock)
		}
	case m.w.Draw(5) == 0:
		r := m.start + int64(m.w.Draw(int(m.closed-m.start+1)))
		m.log.SetCompacted(r)
		if r > m.start {
			m.compacted = max(m.compacted, r)
		}
	}
	select {
	case <-advanced:
		require.Greater(m.t, m.closed, was)
	default:
		require.Equal(m.t, was, m.closed)
	}
	m.checkState()
}

// TestModel runs random members that obey the protocol and compares the log
// with the definitions.
func TestModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		m := newModel(t)
		for range rapid.SampledFrom([]int{0, 10, 40}).Draw(t, "history") {
			m.w.Step()
		}
		for i := range m.w.Members {
			m.open(i)
			for range m.w.Draw(4) {
				m.w.Step()
			}
		}
		m.startUp()
		for i := range rapid.SampledFrom([]int{20, 80, 300}).Draw(t, "steps") {
			m.step()
			if i%40 == 39 {
				m.checkAll()
			}
		}
		m.w.FinishRebuild()
		for i := range m.w.Members {
			m.raiseFence(i, m.w.Clock)
		}
		for i := range m.w.Members {
			m.deliver(i, 1<<30)
		}
		m.w.FinishDecided(m.w.Clock)
		for i := range m.w.Members {
			m.deliver(i, 1<<30)
		}
		require.Equal(t, m.w.Clock, m.closed, "everything is fenced, so everything is closed")
		m.checkState()
		m.checkAll()
	})
}

func lockStrings(ls []Lock) (out []string) {
	for _, l := range ls {
		out = append(out, fmt.Sprintf("%d/%d by %x of %d in round %d held=%v", l.Member, l.Slot, l.ID, l.Primary, l.Round, l.Held))
	}
	slices.Sort(out)
	return out
}

// locksSeen returns the locks held at the streams' positions.
func (m *model) locksSeen() (out []Lock) {
	for i, wm := range m.w.Members {
		for slot, h := range wm.At(m.at[i].Rev).Locks {
			out = append(out, Lock{Member: i, Slot: slot, Held: true, Holder: h})
		}
	}
	return out
}

// partial reports whether some but not all parts of a stamp were delivered.
func (m *model) partial(stamp int64) bool {
	p := m.parts[stamp]
	return p != nil && slices.Contains(p, false)
}

// notePart records that a part was delivered.
func (m *model) notePart(p *logmodel.Part) {
	if p == nil {
		return
	}
	if m.parts[p.Stamp] == nil {
		m.parts[p.Stamp] = make([]bool, p.Total())
	}
	m.parts[p.Stamp][p.Index] = true
}

// deliverable returns a copy of a member revision that a log may modify.
func deliverable(m *logmodel.Member, rev int64) MemberRevision {
	return MemberRevision{Rev: rev, Events: m.EventsAt(rev)}
}

// heldOn returns a member's current locks.
func heldOn(m *logmodel.Member) (out []Lock) {
	for slot, h := range m.At(m.State.Rev).Locks {
		out = append(out, Lock{Member: m.ID, Slot: slot, Held: true, Holder: h})
	}
	return out
}
