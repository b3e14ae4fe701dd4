package commit_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// keysInSlot returns n keys of one slot.
func (c *cluster) keysInSlot(slot, n int) (keys []string) {
	for i := 0; len(keys) < n; i++ {
		if key := fmt.Sprint(i); c.ring.Slot([]byte(key)) == slot {
			keys = append(keys, key)
		}
	}
	return keys
}

// queueUp sends requests that all wait behind one batch, and returns their
// results once they have committed.
func (p *process) queueUp(reqs []*pb.TxnRequest) (results []commit.Result) {
	release := p.c.members[0].hang()
	head := p.later(ctx, kvtest.PutTxn("head", ""))
	var all []*pending
	for _, req := range reqs {
		all = append(all, p.later(ctx, req))
	}
	release()
	head.committed(p.c)
	for _, x := range all {
		results = append(results, x.committed(p.c))
	}
	return results
}

func TestDeletesInOneSlotShareABatch(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		var deletes []*pb.TxnRequest
		for _, key := range c.keysInSlot(0, 9) {
			p.putSome(key, 1)
			deletes = append(deletes, kvtest.DeleteTxn(key, ""))
		}
		results := p.queueUp(deletes)
		first, last := results[0], results[len(results)-1]
		require.Equal(t, first.Outcome.MemberRev, last.Outcome.MemberRev)
		require.Equal(t, format.Number(last.Stamp), c.members[0].server.Get(string(format.SlotKey(0))))
		require.Zero(t, p.rejected)
		p.stop()
		c.requireResolved(p)
	})
}

// sentStamps records the stamps that a pipeline reports to its in-doubt
// tracker.
type sentStamps struct {
	commit.InDoubtTracker
	sent []mergedlog.Sent
}

func (s *sentStamps) Track(member int, epoch int64, sent ...mergedlog.Sent) {
	s.sent = append(s.sent, sent...)
	s.InDoubtTracker.Track(member, epoch, sent...)
}

// These operations are too large for a flat batch, and every two of them share
// four clocks. The raises count against max-txn-ops, and the in-doubt tracker
// must know that these clocks prove no commit.
func TestNestedOperationsShareSlotClocks(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		const maxTxnOps, pairs, width = 40, 7, 4
		doubts := &sentStamps{}
		p := c.start(nil, func(cfg *commit.Config) {
			cfg.MaxTxnOps, doubts.InDoubtTracker, cfg.InDoubt = maxTxnOps, cfg.InDoubt, doubts
		})
		var reqs []*pb.TxnRequest
		for i := range 2 * pairs {
			req := kvtest.PutTxn(c.keysInSlot(numSlots-1, 2*pairs)[i], "")
			for j := range width {
				req = withCompare(c.keysInSlot(i/2*width+j, 2)[i%2], req)
			}
			reqs = append(reqs, req)
		}
		results := p.queueUp(reqs)
		require.Equal(t, []int{1, 11, 3}, p.batches, "11 operations, 16 raises, 3 records and 10 guards fill a batch")
		for i, want := range map[int]bool{0: true, 1: true, 8: false} {
			at := slices.IndexFunc(doubts.sent, func(s mergedlog.Sent) bool { return s.Stamp == results[i].Stamp })
			require.Equal(t, want, doubts.sent[at].SharesClock, "operation %d", i)
		}
		p.stop()
		c.requireResolved(p)
	})
}
