package commit_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// overtake runs change just before the first request reaches the member, and
// applies the fault second to the next request.
func (m *member) overtake(change func(), second fault) {
	n := 0
	m.setFault(func(ctx context.Context, req *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
		switch n++; {
		case n == 1:
			change()
		case n == 2 && second != nil:
			return second(ctx, req, do)
		}
		return do()
	})
}

// failSlotGuard makes the guard of a key's slot fail.
func (m *member) failSlotGuard(key string) func() {
	return func() { m.put(string(format.SlotKey(m.c.ring.Slot([]byte(key)))), format.Number(1000)) }
}

// A rejected flat batch leaves nothing on the member. The next request marks
// its stamp and reads the states of its keys.
func TestRejectedBatchesAreMarked(t *testing.T) {
	for name, tt := range map[string]struct {
		change func(m *member)
		want   format.MarkKind
	}{
		"by a guard": {func(m *member) { m.failSlotGuard("a")() }, format.MarkPinned},
		"by a fence": {func(m *member) { m.put(format.KeyFence, format.Pair(1, 50)) }, format.MarkFenced},
		"by a lock": {func(m *member) {
			m.put(format.KeyLock, format.Holder{ID: format.TxnID{1}, Primary: 1}.Value())
		}, format.MarkFenced},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 1, func(t *testing.T, c *cluster) {
				p, m := c.start(nil), c.members[0]
				_, err := p.write(ctx, kvtest.PutTxn("a", "old"))
				require.NoError(t, err)
				before := c.requests()
				m.overtake(func() { tt.change(m) }, nil) // the requests that follow
				r, err := p.try(ctx, kvtest.PutTxn("a", "new"))
				require.NoError(t, err)
				require.False(t, r.Outcome.Committed)
				require.Equal(t, []format.MarkKind{tt.want}, c.markKinds(r.Stamp))
				require.Equal(t, before+2, c.requests())
				require.Equal(t, tt.want == format.MarkFenced, r.Outcome.Fenced)
				require.Equal(t, tt.want == format.MarkPinned, r.Outcome.WithBatch)
				if tt.want == format.MarkPinned {
					require.Equal(t, [][]byte{[]byte("a")}, r.Outcome.Keys)
					require.Equal(t, "old", string(r.Outcome.States[0].KV.Value))
				}
				require.False(t, p.holds(r.Stamp))
			})
		})
	}
}

// If a mark gets no response, it is sent to another member.
func TestLostMarkIsSentToAnotherMember(t *testing.T) {
	for name, second := range map[string]fault{"on its way": loseRequest, "on its way back": loseReply} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 2, func(t *testing.T, c *cluster) {
				p, m := c.start(nil), c.members[0]
				key := c.keysOn(0, 1)[0]
				m.overtake(m.failSlotGuard(key), second)
				r, err := p.try(ctx, kvtest.PutTxn(key, "v"))
				require.NoError(t, err)
				require.False(t, r.Outcome.Committed)
				require.Contains(t, c.markKinds(r.Stamp), format.MarkAbandoned)
				p.stop()
				c.requireResolved(p)
			})
		})
	}
}

// A batch whose response was lost may have been rejected. It may also still be in
// flight, so it is marked only once a fence has shut it out.
func TestLostRejectionIsMarkedAfterTheFence(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p, m := c.start(nil), c.members[0]
		key := c.keysOn(0, 1)[0]
		m.setFault(once(func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			m.failSlotGuard(key)()
			_, err := do()
			require.NoError(t, err)
			return nil, errFault
		}))
		c.members[1].setFault(once(func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			_, fence := m.fence()
			assert.EqualValues(t, 2, fence, "the mark must follow the fence")
			return do()
		}))
		r, err := p.try(ctx, kvtest.PutTxn(key, "v"))
		require.NoError(t, err)
		require.True(t, r.Resolved)
		require.False(t, r.Outcome.Committed)
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(r.Stamp))
		p.stop()
		c.requireResolved(p)
	})
}

// The process holds the stamp until its mark is acknowledged, and Close waits
// for that.
func TestAStampIsHeldUntilItIsMarked(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p, m := c.start(nil), c.members[0]
		release := make(chan struct{})
		m.overtake(m.failSlotGuard("a"), func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			<-release
			return do()
		})
		x := p.later(ctx, kvtest.PutTxn("a", "v"))
		require.False(t, x.finished())
		require.True(t, p.holds(2))
		closed := make(chan struct{})
		go func() {
			p.Close()
			close(closed)
		}()
		require.False(t, x.finished())
		close(release)
		<-closed
		require.True(t, x.finished())
		require.Equal(t, []format.MarkKind{format.MarkPinned}, c.markKinds(2))
	})
}

// A stamp from an epoch older than the member's writes neither data nor a mark.
func TestNothingIsMarkedInAnotherEpoch(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p, m := c.start(nil), c.members[0]
		m.overtake(m.failSlotGuard("a"), func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			c.rebuild()
			return do()
		})
		r, err := p.try(ctx, kvtest.PutTxn("a", "v"))
		require.NoError(t, err)
		require.False(t, r.Outcome.Committed)
		require.Empty(t, c.marksOf(1, r.Stamp))
		require.Empty(t, c.marksOf(2, r.Stamp))
	})
}

// A caller does not wait for the mark when its context has ended.
func TestTheMarkDoesNotHoldUpItsCaller(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p, m := c.start(nil), c.members[0]
		release := make(chan struct{})
		m.overtake(m.failSlotGuard("a"), func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			<-release
			return do()
		})
		cctx, cancel := context.WithCancel(ctx)
		x := p.later(cctx, kvtest.PutTxn("a", "v"))
		require.False(t, x.finished())
		cancel()
		require.True(t, x.finished())
		require.ErrorIs(t, x.err, context.Canceled)
		require.True(t, p.holds(2))
		close(release)
		require.Equal(t, []format.MarkKind{format.MarkPinned}, c.markKinds(2))
		require.False(t, p.holds(2))
	})
}
