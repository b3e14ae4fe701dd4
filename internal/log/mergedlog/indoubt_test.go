package mergedlog

import (
	"context"
	"errors"
	"maps"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// sender is a process that sends writes and resolves their outcomes while
// compaction repeatedly overtakes its log.
type sender struct {
	t       *rapid.T
	w       *logModel
	inDoubt *InDoubtWrites
	log     *Log
	open    []bool
	at      []int64 // the log's position, by member

	compacted   []int64
	historyLost []bool // catchUp found its history compacted
	sent        []sentStamp
}

type sentStamp struct {
	member int
	allocatedStamp
	reported Outcome // first outcome reported
}

func newSender(t *rapid.T) *sender {
	n := rapid.IntRange(1, 3).Draw(t, "members")
	s := &sender{
		t: t, w: newLogModel(t, n), inDoubt: NewInDoubtWrites(n, modelSlot),
		compacted: make([]int64, n), historyLost: make([]bool, n),
	}
	s.w.onSend = func(member int, f allocatedStamp, txn *pb.TxnRequest) {
		if s.w.draw(4) == 0 { // sent by another process
			return
		}
		s.inDoubt.Track(member, f.epoch, Sent{Stamp: f.stamp, Txn: txn})
		s.sent = append(s.sent, sentStamp{member: member, allocatedStamp: f})
	}
	s.reopen()
	return s
}

// reopen starts a new log, whose members open one at a time.
func (s *sender) reopen() {
	s.log = New(Config{Members: len(s.w.members), SlotOf: modelSlot, InDoubt: s.inDoubt})
	s.open, s.at = make([]bool, len(s.w.members)), make([]int64, len(s.w.members))
	s.openNext()
}

func (s *sender) openNext() {
	if i := slices.Index(s.open, false); i >= 0 {
		m := s.w.members[i]
		s.log.Open(i, m.state, m.held()...)
		s.open[i], s.at[i] = true, m.state.Rev
	}
}

// deliver appends up to n revisions to the log. It reopens the log if they are
// compacted.
func (s *sender) deliver(i, n int) {
	m := s.w.members[i]
	for ; n > 0 && s.open[i] && s.at[i] < m.state.Rev; n-- {
		if s.at[i]+1 < s.compacted[i] {
			s.reopen()
			return
		}
		s.at[i]++
		require.NoError(s.t, s.log.Append(i, []MemberRevision{m.deliverable(s.at[i])}))
	}
}

// catchUp shows the in-doubt writes up to n of the revisions that they missed.
func (s *sender) catchUp(i, n int) {
	u, missing := s.inDoubt.Unseen(i)
	if !missing {
		return
	}
	require.Less(s.t, u.After, u.UpTo)
	at := u.After
	if at < s.compacted[i] {
		at, s.historyLost[i] = s.compacted[i], true
	}
	s.inDoubt.ObserveState(i, at, s.heldAt(i, at, u.Keys))
	for more := true; more && n > 0 && at < s.w.members[i].state.Rev; n-- {
		at++
		more = s.inDoubt.ObserveRevision(i, s.w.members[i].deliverable(at))
	}
}

// heldAt reads the keys that ObserveState needs at a member revision.
func (s *sender) heldAt(i int, rev int64, keys [][]byte) (kvs []*mvccpb.KeyValue) {
	records, marks, marksEnd := MarkRecords()
	state := map[string]*mvccpb.KeyValue{}
	for r := int64(1); r <= rev; r++ {
		for _, ev := range s.w.members[i].deliverable(r).Events {
			if delete(state, string(ev.Kv.Key)); ev.Type == mvccpb.Event_PUT {
				state[string(ev.Kv.Key)] = ev.Kv
			}
		}
	}
	for _, key := range slices.Sorted(maps.Keys(state)) {
		kv := state[key]
		asked := slices.ContainsFunc(slices.Concat(records, keys), func(k []byte) bool { return string(k) == key })
		if asked || keyspace.RangeOf(marks, marksEnd).Contains(kv.Key) {
			kvs = append(kvs, kv)
		}
	}
	return kvs
}

// truth returns the outcome that a stamp's mark on its member shows. Kind is 0
// if there is no mark up to rev.
func (s *sender) truth(d sentStamp, rev int64) Outcome {
	m := s.w.members[d.member]
	for _, r := range m.history[:min(rev, m.state.Rev)] {
		for _, mk := range r.marks {
			if mk.stamp == d.stamp && r.before.Epoch == d.epoch {
				o := Outcome{Kind: Rejected, Reason: mk.kind, Rev: r.after.Rev}
				if mk.kind.Committed() {
					o.Kind = Committed
				}
				return o
			}
		}
	}
	return Outcome{}
}

// check compares the reported outcome of every stamp with the history so far.
func (s *sender) check() {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	for i := range s.sent {
		d := &s.sent[i]
		out, err := s.inDoubt.Outcome(ctx, d.member, d.epoch, d.stamp)
		switch {
		case errors.Is(err, ErrForgotten):
			require.True(s.t, s.historyLost[d.member], "no history was compacted: stamp %d of member %d", d.stamp, d.member)
		case err != nil:
			require.ErrorIs(s.t, err, context.Canceled)
		case d.reported.Kind == 0:
			d.reported = out
		}
		s.checkReported(*d)
		rev := 1 + int64(s.w.draw(int(s.w.members[d.member].state.Rev)+1))
		if out, err := s.inDoubt.Seen(ctx, d.member, d.epoch, d.stamp, rev); err == nil && out.Kind == 0 {
			require.NotEqual(s.t, Committed, s.truth(*d, rev).Kind, "stamp %d of member %d was not seen, up to %d", d.stamp, d.member, rev)
		}
	}
}

func (s *sender) checkReported(d sentStamp) {
	if d.reported.Kind == 0 {
		return
	}
	truth := s.truth(d, forever)
	require.Equal(s.t, truth.Kind == Committed, d.reported.Kind == Committed, "stamp %d of epoch %d on member %d: %v, in truth %v", d.stamp, d.epoch, d.member, d.reported, truth)
	if by := s.truth(d, d.reported.Rev); !s.historyLost[d.member] && by.Kind != 0 { // a late rejection may follow
		require.Equal(s.t, by.Kind, d.reported.Kind, "stamp %d of member %d", d.stamp, d.member)
		require.True(s.t, by.Kind == Committed || by.Reason == d.reported.Reason, "stamp %d of member %d", d.stamp, d.member)
	}
	if truth.Kind == Committed && truth.Rev != d.reported.Rev { // a restored slot or another part
		for _, e := range s.w.members[d.member].history[d.reported.Rev-1].evs {
			require.Equal(s.t, d.stamp, e.stamp, "stamp %d of member %d committed at %d, not at %d", d.stamp, d.member, truth.Rev, d.reported.Rev)
		}
	}
}

func (s *sender) step() {
	i := s.w.draw(len(s.w.members))
	switch x := s.w.draw(24); {
	case x < 10:
		s.w.step()
	case x < 14:
		s.deliver(i, 1+s.w.draw(4))
	case x < 15:
		s.reopen()
	case x < 18:
		s.openNext()
	case x < 20:
		s.catchUp(i, s.w.draw(6))
	case x < 21:
		s.inDoubt.Reached(i, int64(s.w.draw(int(s.w.members[i].state.Rev)+1)))
	case x < 22 && s.open[i]:
		if r, ok := s.w.raise(s.w.members[i], s.w.epoch, 1+int64(s.w.draw(int(s.w.clock)))); ok {
			s.log.FenceHolds(r.member, r.epoch, r.fence, r.rev)
		}
	case s.w.draw(3) == 0:
		s.compacted[i] = max(s.compacted[i], int64(s.w.draw(int(s.w.members[i].state.Rev)+1)))
	}
}

// Reported outcomes are correct and stable, whatever is compacted and whenever
// logs reopen. Every write is eventually resolved unless compaction removed its
// evidence.
func TestInDoubtWritesModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := newSender(t)
		for i := range rapid.SampledFrom([]int{30, 100, 300}).Draw(t, "steps") {
			s.step()
			if i%10 == 9 {
				s.check()
			}
		}
		for s.w.claimed >= 0 {
			s.w.rebuild()
		}
		for i, m := range s.w.members {
			for len(m.pending) > 0 {
				s.w.arrive(m)
			}
			s.w.raise(m, s.w.epoch, s.w.clock)
			for !s.open[i] {
				s.openNext()
			}
		}
		for i, m := range s.w.members {
			for s.at[i] < m.state.Rev {
				s.deliver(i, 1<<30)
				for slices.Contains(s.open, false) {
					s.openNext()
				}
			}
			for {
				if _, missing := s.inDoubt.Unseen(i); !missing {
					break
				}
				s.catchUp(i, 1<<30)
			}
		}
		s.check()
		for _, d := range s.sent {
			_, err := s.inDoubt.Outcome(t.Context(), d.member, d.epoch, d.stamp)
			require.True(t, err == nil || errors.Is(err, ErrForgotten), "%v", err)
		}
	})
}
