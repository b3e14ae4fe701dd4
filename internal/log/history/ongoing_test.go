package history

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// A transaction that puts and deletes a key takes two revisions. The log may
// begin between them while another member is unavailable.
func TestTheIndexWaitsForLockedKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &process{historyModel: newHistoryModel(nil, 2)}
		p.log = mergedlog.New(mergedlog.Config{Members: 2, SlotOf: testSlot})
		m, key, slot := p.members[0], keyName(0, 0), testSlot([]byte(keyName(0, 0)))
		p.log.Open(0, m.state())
		commit := func(do func(c *change)) {
			c := m.begin()
			do(c)
			c.commit()
			require.NoError(t, p.log.Append(0, []mergedlog.MemberRevision{m.deliverable(c.rev, true)}))
		}
		part := func(i int, do func(c *change)) {
			commit(func(c *change) {
				c.part = &format.Part{Index: i, Counts: []format.PartCount{{Member: 1, Parts: 2}}}
				do(c)
				c.mark(4, format.MarkPart)
			})
		}
		part(0, func(c *change) {
			c.put(key, 4)
			c.hold(slot, format.Holder{ID: format.NewTxnID(), Primary: 1, Round: 1})
		})
		commit(func(c *change) { c.put(keyName(0, 2), 5) })
		commit(func(c *change) { c.raise(5) })
		require.NoError(t, p.log.Begin(0, 5))
		p.h = New(Config{
			Log: p.log, Members: []Member{m, p.members[1]}, SlotOf: testSlot, Compacted: p.Compacted, MembersOf: func(_, _ []byte) []int { return []int{0} },
		})
		replayed := make(chan error, 1)
		go func() {
			replayed <- p.h.Replay(t.Context(), everything, 2, 3, func([]*mergedlog.Event) error { return nil })
		}()
		synctest.Wait()
		part(1, func(c *change) {
			c.del(key, 4)
			c.slot(slot, 4)
		})
		require.NoError(t, <-replayed)
		require.NoError(t, p.checkQuery(t.Context(), query{kind: querySnapshot, key: []byte{0}, end: []byte{0}, from: 4, member: 1}))
	})
}

// TestModelWithOngoingWrites queries while members commit, starting before all
// of them are open. State cached for one query must be correct for the next.
func TestModelWithOngoingWrites(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		p := &process{historyModel: newHistoryModel(t, rapid.IntRange(1, 3).Draw(t, "members"))}
		steps := func(limit int) {
			for range p.draw(limit + 1) {
				p.step()
			}
		}
		steps(40)
		p.log = mergedlog.New(mergedlog.Config{Members: len(p.members), SlotOf: testSlot, MaxBytes: 1})
		at := make([]int64, len(p.members))
		deliver := func(m *member, upTo int64) {
			for ; at[m.id] < upTo; at[m.id]++ {
				require.NoError(t, p.log.Append(m.id, []mergedlog.MemberRevision{m.deliverable(at[m.id]+1, true)}))
			}
		}
		fence := func(ms []*member) int64 {
			c := p.clock
			for _, m := range ms {
				rev := m.raise(c)
				p.log.FenceHolds(m.id, 0, c, rev)
				deliver(m, rev)
				steps(3)
			}
			return c
		}
		exists := p.members[:0]
		cfg := Config{Log: p.log, SlotOf: testSlot, Compacted: p.Compacted, MembersOf: func(key, end []byte) (ids []int) {
			for _, m := range exists {
				if len(end) > 0 || testSlot(key)/100 == m.id {
					ids = append(ids, m.id)
				}
			}
			return ids
		}}
		for _, m := range p.members {
			cfg.Members = append(cfg.Members, m)
		}
		p.h = newHistory(cfg, rapid.SampledFrom([]int64{1, 1000, 8 << 20}).Draw(t, "page"), 1<<10)
		if rapid.Bool().Draw(t, "outages") {
			p.h.manifestBound = 3
		}
		compacts := p.draw(2) == 0
		begin := func(n int) {
			late := p.members[len(exists):n]
			for _, m := range late {
				p.log.Open(m.id, m.state(), m.held()...)
				at[m.id] = m.rev()
				m.onCompact = p.log.SetCompacted
				steps(4)
			}
			c := fence(late)
			for _, m := range late {
				require.NoError(t, p.log.Begin(m.id, c))
			}
			exists = p.members[:n]
		}
		goOn := func() {
			for range 10 {
				steps(3)
				m := exists[p.draw(len(exists))]
				deliver(m, min(m.rev(), at[m.id]+int64(p.draw(6))))
				if p.draw(4) == 0 {
					fence(exists)
				}
				if compacts && p.draw(8) == 0 {
					p.plan = []compaction{{tick: p.tick + p.draw(30), rev: p.knownClosed(), silent: p.draw(2) == 0, forget: p.draw(2) == 0}}
				}
				p.checkOpenMembers(t, exists, deliver)
			}
		}
		begin(1 + p.draw(len(p.members)))
		goOn()
		begin(len(p.members))
		p.finish()
		require.NoError(t, p.log.Start(fence(exists)))
		goOn()
	})
}

// checkOpenMembers checks a random query at a revision that is closed on the
// open members.
func (p *process) checkOpenMembers(t *rapid.T, exists []*member, deliver func(m *member, upTo int64)) {
	all := p.committed
	defer func() { p.committed = all }()
	p.committed = nil
	for _, l := range all {
		if l.member < len(exists) {
			p.committed = append(p.committed, l)
		}
	}
	slices.SortStableFunc(p.committed, byStamp)
	allMembers := p.members
	defer func() { p.members = allMembers }()
	p.members = exists

	q := p.randomQuery()
	q.member = len(exists)
	if q.kind == queryLo {
		q.member = 0
	}
	var ids []int
	for _, m := range exists {
		ids = append(ids, m.id)
	}
	key, end := []byte{0}, []byte{0}
	if q.kind == querySnapshot {
		key, end = q.key, q.end
	}
	for _, id := range ids {
		if (q.kind == queryReplay || q.kind == queryReplayKey) && p.log.ClosedFor([]int{id}, key, end) < p.log.Began(id) {
			return // it would block
		}
	}
	closed := p.log.ClosedFor(ids, key, end)
	q.from = int64(p.draw(int(closed) + 1))
	q.to = q.from + int64(p.draw(int(closed-q.from)+1))
	err := p.checkQuery(t.Context(), q)
	if q.kind == querySnapshot && errors.Is(err, rpctypes.ErrGRPCCompacted) {
		// the streams lag, so wait for them and retry as a reader does
		for _, m := range exists {
			deliver(m, m.rev())
		}
		err = p.checkQuery(t.Context(), q)
	}
	require.NoError(t, err)
}
