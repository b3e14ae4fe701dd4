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
	"github.com/metaetcd/metaetcd/internal/testutil/logmodel"
)

// sender is a process that sends writes and resolves their outcomes while
// compaction repeatedly overtakes its log.
type sender struct {
	t       *rapid.T
	w       *logmodel.Cluster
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
	logmodel.Allocation
	reported Outcome // first outcome reported
}

func newSender(t *rapid.T) *sender {
	n := rapid.IntRange(1, 3).Draw(t, "members")
	s := &sender{
		t: t, w: logmodel.New(t, logmodel.Config{Members: n}), inDoubt: NewInDoubtWrites(n, logmodel.SlotOf),
		compacted: make([]int64, n), historyLost: make([]bool, n),
	}
	s.w.OnSend = func(member int, f logmodel.Allocation, txn *pb.TxnRequest) {
		if s.w.Draw(4) == 0 { // sent by another process
			return
		}
		s.inDoubt.Track(member, f.Epoch, Sent{Stamp: f.Stamp, Txn: txn})
		s.sent = append(s.sent, sentStamp{member: member, Allocation: f})
	}
	s.reopen()
	return s
}

// reopen starts a new log, whose members open one at a time.
func (s *sender) reopen() {
	s.log = New(Config{Members: len(s.w.Members), SlotOf: logmodel.SlotOf, InDoubt: s.inDoubt})
	s.open, s.at = make([]bool, len(s.w.Members)), make([]int64, len(s.w.Members))
	s.openNext()
}

func (s *sender) openNext() {
	if i := slices.Index(s.open, false); i >= 0 {
		m := s.w.Members[i]
		s.log.Open(i, MemberState(m.State), heldOn(m)...)
		s.open[i], s.at[i] = true, m.State.Rev
	}
}

// deliver appends up to n revisions to the log. It reopens the log if they are
// compacted.
func (s *sender) deliver(i, n int) {
	m := s.w.Members[i]
	for ; n > 0 && s.open[i] && s.at[i] < m.State.Rev; n-- {
		if s.at[i]+1 < s.compacted[i] {
			s.reopen()
			return
		}
		s.at[i]++
		require.NoError(s.t, s.log.Append(i, []MemberRevision{deliverable(m, s.at[i])}))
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
	for more := true; more && n > 0 && at < s.w.Members[i].State.Rev; n-- {
		at++
		more = s.inDoubt.ObserveRevision(i, deliverable(s.w.Members[i], at))
	}
}

// heldAt reads the keys that ObserveState needs at a member revision.
func (s *sender) heldAt(i int, rev int64, keys [][]byte) (kvs []*mvccpb.KeyValue) {
	records, marks, marksEnd := MarkRecords()
	state := map[string]*mvccpb.KeyValue{}
	for r := int64(1); r <= rev; r++ {
		for _, ev := range deliverable(s.w.Members[i], r).Events {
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
	m := s.w.Members[d.member]
	for _, r := range m.History[:min(rev, m.State.Rev)] {
		for _, mk := range r.Marks {
			if mk.Stamp == d.Stamp && r.Before.Epoch == d.Epoch {
				o := Outcome{Kind: Rejected, Reason: mk.Kind, Rev: r.After.Rev}
				if mk.Kind.Committed() {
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
		out, err := s.inDoubt.Outcome(ctx, d.member, d.Epoch, d.Stamp)
		switch {
		case errors.Is(err, ErrForgotten):
			require.True(s.t, s.historyLost[d.member], "no history was compacted: stamp %d of member %d", d.Stamp, d.member)
		case err != nil:
			require.ErrorIs(s.t, err, context.Canceled)
		case d.reported.Kind == 0:
			d.reported = out
		}
		s.checkReported(*d)
		rev := 1 + int64(s.w.Draw(int(s.w.Members[d.member].State.Rev)+1))
		if out, err := s.inDoubt.Seen(ctx, d.member, d.Epoch, d.Stamp, rev); err == nil && out.Kind == 0 {
			require.NotEqual(s.t, Committed, s.truth(*d, rev).Kind, "stamp %d of member %d was not seen, up to %d", d.Stamp, d.member, rev)
		}
	}
}

func (s *sender) checkReported(d sentStamp) {
	if d.reported.Kind == 0 {
		return
	}
	truth := s.truth(d, forever)
	require.Equal(s.t, truth.Kind == Committed, d.reported.Kind == Committed, "stamp %d of epoch %d on member %d: %v, in truth %v", d.Stamp, d.Epoch, d.member, d.reported, truth)
	if by := s.truth(d, d.reported.Rev); !s.historyLost[d.member] && by.Kind != 0 { // a late rejection may follow
		require.Equal(s.t, by.Kind, d.reported.Kind, "stamp %d of member %d", d.Stamp, d.member)
		require.True(s.t, by.Kind == Committed || by.Reason == d.reported.Reason, "stamp %d of member %d", d.Stamp, d.member)
	}
	if truth.Kind == Committed && truth.Rev != d.reported.Rev { // a restored slot or another part
		for _, e := range s.w.Members[d.member].History[d.reported.Rev-1].UserEvents {
			require.Equal(s.t, d.Stamp, e.Stamp, "stamp %d of member %d committed at %d, not at %d", d.Stamp, d.member, truth.Rev, d.reported.Rev)
		}
	}
}

func (s *sender) step() {
	i := s.w.Draw(len(s.w.Members))
	switch x := s.w.Draw(24); {
	case x < 10:
		s.w.Step()
	case x < 14:
		s.deliver(i, 1+s.w.Draw(4))
	case x < 15:
		s.reopen()
	case x < 18:
		s.openNext()
	case x < 20:
		s.catchUp(i, s.w.Draw(6))
	case x < 21:
		s.inDoubt.Reached(i, int64(s.w.Draw(int(s.w.Members[i].State.Rev)+1)))
	case x < 22 && s.open[i]:
		if r, ok := s.w.Raise(s.w.Members[i], s.w.Epoch, 1+int64(s.w.Draw(int(s.w.Clock)))); ok {
			s.log.FenceHolds(r.Member, r.Epoch, r.Fence, r.Rev)
		}
	case s.w.Draw(3) == 0:
		s.compacted[i] = max(s.compacted[i], int64(s.w.Draw(int(s.w.Members[i].State.Rev)+1)))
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
		s.w.FinishRebuild()
		for i, m := range s.w.Members {
			for len(m.Pending) > 0 {
				s.w.Arrive(m)
			}
			s.w.Raise(m, s.w.Epoch, s.w.Clock)
			for !s.open[i] {
				s.openNext()
			}
		}
		for i, m := range s.w.Members {
			for s.at[i] < m.State.Rev {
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
			_, err := s.inDoubt.Outcome(t.Context(), d.member, d.Epoch, d.Stamp)
			require.True(t, err == nil || errors.Is(err, ErrForgotten), "%v", err)
		}
	})
}
