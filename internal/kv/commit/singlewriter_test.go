package commit_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// startSingleWriter starts a process whose next batch is a single-writer batch.
func startSingleWriter(c *cluster, key string, configure ...func(*commit.Config)) *process {
	p := c.start(nil, configure...)
	p.SetSingleWriterLimits(1, 0)
	p.putSome(key, 4)
	return p
}

// Locks, fences and epochs reject a single-writer batch like any other.
func TestSingleWriterBatchIsRejected(t *testing.T) {
	holder := format.Holder{ID: format.NewTxnID(), Primary: 1}
	whole := func(c *cluster) *translate.Participant {
		return &translate.NewPlan(kvtest.DeleteTxn("a", "z"), c.ring).Participants(c.ring, 128)[0]
	}
	for name, upset := range map[string]func(c *cluster) *pb.TxnRequest{
		"lock": func(c *cluster) *pb.TxnRequest { return whole(c).Lock(1, holder) },
		"fence": func(c *cluster) *pb.TxnRequest {
			return kvtest.PutTxn(format.KeyFence, string(format.Pair(1, c.clock.next+1)))
		},
		"epoch": func(*cluster) *pb.TxnRequest { return kvtest.PutTxn(format.KeyFence, string(format.Pair(2, 1))) },
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 1, func(t *testing.T, c *cluster) {
				key := c.keysOn(0, 1)[0]
				p := startSingleWriter(c, key)
				resp, err := c.members[0].txn(ctx, nil, upset(c))
				require.NoError(t, err)
				require.True(t, resp.Succeeded)
				r, err := p.try(ctx, kvtest.PutTxn(key, "late"))
				require.NoError(t, err)
				require.False(t, r.Outcome.Committed)
				require.True(t, r.Outcome.Fenced)
				require.False(t, r.Resolved)
			})
		})
	}
}

func TestBatchTimesOut(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		key := c.keysOn(0, 1)[0]
		p := startSingleWriter(c, key, func(cfg *commit.Config) { cfg.Timeout = 3 * time.Second })
		var first sync.Once
		var took time.Duration
		c.members[0].setFault(func(sent context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			resp, err := do()
			first.Do(func() {
				begin := time.Now()
				<-sent.Done()
				resp, err, took = nil, sent.Err(), time.Since(begin)
			})
			return resp, err
		})
		p.putSome(key, 1)
		require.Equal(t, 3*time.Second, took)
	})
}
