package history

import (
	"fmt"
	"sync"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/logmodel"
)

// historyModel is a model cluster whose members can be read and compacted. Only the
// goroutine that builds it may call the methods that take no lock.
type historyModel struct {
	*logmodel.Cluster
	members []*member

	mu        sync.Mutex
	compacted int64 // the revision that the user requested
	known     int64 // the compacted revision that the process knows
	plan      []compaction
	tick      int // calls and revisions served so far
}

// compaction is a compaction scheduled for a tick.
type compaction struct {
	tick   int
	rev    int64
	silent bool // the process does not learn of it
	forget bool // the log learns of it
}

type member struct {
	*logmodel.Member
	w         *historyModel
	origin    int64
	compacted int64 // a member revision; guarded by w.mu
	onCompact func(rev int64)
}

// newHistoryModel returns a cluster that has just been created. If t is nil, nothing is random.
func newHistoryModel(t *rapid.T, members int) *historyModel {
	w := &historyModel{Cluster: logmodel.New(t, logmodel.Config{Members: members, OneEpoch: true, CutNames: true})}
	for _, m := range w.Members {
		m.Create()
		w.members = append(w.members, &member{Member: m, w: w, origin: m.State.Rev})
	}
	return w
}

func (m *member) rev() int64 { return m.state().Rev }

func (m *member) state() mergedlog.MemberState { return mergedlog.MemberState(m.Member.State) }

// held returns the member's current locks.
func (m *member) held() (out []mergedlog.Lock) {
	for slot, h := range m.At(m.rev()).Locks {
		out = append(out, mergedlog.Lock{Member: m.ID, Slot: slot, Held: true, Holder: h})
	}
	return out
}

// raise raises the fence and returns the revision at which it holds.
func (m *member) raise(fence int64) int64 {
	raised, _ := m.w.Raise(m.Member, m.w.Epoch, fence)
	return raised.Rev
}

// deliverable returns a copy of a member revision that the reader may modify.
func (m *member) deliverable(rev int64, prev bool) mergedlog.MemberRevision {
	r := mergedlog.MemberRevision{Rev: rev, Events: m.EventsAt(rev)}
	if !prev {
		for _, ev := range r.Events {
			ev.PrevKv = nil
		}
	}
	return r
}

func kvString(kv *mvccpb.KeyValue) string {
	if kv == nil {
		return "none"
	}
	return fmt.Sprintf("%s=%q create=%d mod=%d version=%d", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version)
}

func eventText(del bool, kv, prev *mvccpb.KeyValue) string {
	return fmt.Sprintf("del=%v %s prev %s", del, kvString(kv), kvString(prev))
}

// serve runs the compactions that are due, and returns the member's compacted
// revision. It is called before each call or revision is served.
func (m *member) serve() int64 {
	w := m.w
	w.mu.Lock()
	defer w.mu.Unlock()
	w.tick++
	for len(w.plan) > 0 && w.plan[0].tick <= w.tick {
		w.compact(w.plan[0])
		w.plan = w.plan[1:]
	}
	return m.compacted
}

func (w *historyModel) compact(c compaction) {
	if c.rev <= w.compacted {
		return
	}
	w.compacted = c.rev
	if !c.silent {
		w.known = c.rev
	}
	for _, m := range w.members {
		m.compacted = max(m.compacted, m.lo(c.rev-1))
		if m.onCompact != nil && c.forget {
			m.onCompact(c.rev)
		}
	}
}

// lo computes lo(r) from its definition.
func (m *member) lo(r int64) int64 {
	lo := m.rev()
	for lo > m.origin && m.At(lo).Clock.Highest > r {
		lo--
	}
	return lo
}

func (w *historyModel) Compacted() int64 {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.known
}
