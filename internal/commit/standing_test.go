package commit_test

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/commit"
	"github.com/metaetcd/metaetcd/internal/record"
	"github.com/metaetcd/metaetcd/internal/translate"
)

// alone starts a process whose next flight knows how the member stands.
func alone(c *cluster, key string, configure ...func(*commit.Config)) *process {
	p := c.start(nil, configure...)
	p.Trust(1, 0)
	p.putSome(key, 4)
	return p
}

// The flight of a lane that is alone does not compare what its last landing has shown.
func TestWhatALaneThatIsAloneSends(t *testing.T) {
	for name, tt := range map[string]struct {
		canary   bool
		compared []string
	}{
		"free":   {compared: []string{record.KeyFence, record.KeyLock, record.KeyManifest}},
		"canary": {canary: true, compared: []string{record.KeyFence, record.KeyFence, record.KeyLock, record.KeyManifest}},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 1, func(t *testing.T, c *cluster) {
				key := c.keysOn(0, 1)[0]
				p := alone(c, key, func(cfg *commit.Config) {
					if cfg.Canary = nil; tt.canary {
						cfg.Canary = func(_ int, key []byte) { t.Errorf("the canary has found %q", key) }
					}
				})
				var sent *pb.TxnRequest
				c.members[0].setFault(func(_ context.Context, req *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
					sent = req
					return do()
				})
				p.putSome(key, 1)
				var compared []string
				for _, c := range sent.Compare {
					if record.Followed(c.Key) && record.KindOf(c.Key) != record.Slot {
						compared = append(compared, string(c.Key))
					}
				}
				require.Equal(t, tt.compared, compared)
				require.Equal(t, tt.canary, len(sent.Failure) > 0)
				require.Equal(t, tt.canary, sent.Success[len(sent.Success)-1].GetRequestTxn() != nil, "the clock is compared")
			})
		})
	}
}

// It is refused as others are, and finds out why.
func TestALaneThatIsAloneIsRefused(t *testing.T) {
	holder := record.Holder{ID: record.NewTxnID(), Primary: 1}
	whole := func(c *cluster) *translate.Share {
		return &translate.NewPlan(remove("a", "z"), c.ring).Shares(c.ring, 128)[0]
	}
	for name, upset := range map[string]func(c *cluster) *pb.TxnRequest{
		"lock":  func(c *cluster) *pb.TxnRequest { return whole(c).Lock(1, holder) },
		"claim": func(c *cluster) *pb.TxnRequest { return whole(c).Claim(1, holder) },
		"fence": func(c *cluster) *pb.TxnRequest { return put(record.KeyFence, string(record.Pair(1, c.clock.next+1))) },
		"epoch": func(*cluster) *pb.TxnRequest { return put(record.KeyFence, string(record.Pair(2, 1))) },
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 1, func(t *testing.T, c *cluster) {
				key := c.keysOn(0, 1)[0]
				p := alone(c, key)
				resp, err := c.members[0].txn(ctx, nil, upset(c))
				require.NoError(t, err)
				require.True(t, resp.Succeeded)
				r, err := p.try(ctx, put(key, "late"))
				require.NoError(t, err)
				require.False(t, r.Outcome.Landed)
				require.True(t, r.Outcome.Fenced)
				require.False(t, r.Settled)
			})
		})
	}
}

// Where the member does not say why, it is a refusal all the same.
func TestALaneThatIsAloneIsNotToldWhy(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		key := c.keysOn(0, 1)[0]
		p, other := alone(c, key), c.start(nil)
		other.putSome(key, 1)
		c.members[0].setFault(func(_ context.Context, req *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			if len(req.Compare) == 0 {
				return nil, rpctypes.ErrGRPCInvalidAuthToken
			}
			return do()
		})
		r, err := p.try(ctx, put(key, "late"))
		require.NoError(t, err)
		require.False(t, r.Outcome.Landed)
		require.True(t, r.Outcome.Fenced, "nothing may be concluded from it")
		synctest.Wait()
		p.putSome(key, 1)
		time.Sleep(time.Second)
		p.stop()
		other.stop()
		c.settled(p, other)
	})
}

// Nor does it wait long to be told.
func TestALaneThatIsAloneDoesNotWaitToBeToldWhy(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		key := c.keysOn(0, 1)[0]
		p, other := alone(c, key), c.start(nil)
		other.putSome(key, 1)
		c.members[0].setFault(func(sent context.Context, req *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			if len(req.Compare) == 0 {
				<-sent.Done()
				return nil, sent.Err()
			}
			return do()
		})
		begin := time.Now()
		r, err := p.try(ctx, put(key, "late"))
		require.NoError(t, err)
		require.True(t, r.Outcome.Fenced)
		require.Less(t, time.Since(begin), 2*time.Second)
	})
}

// A member is not told a flight's deadline, but there is one.
func TestAFlightHasADeadlineThatIsNotTold(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		key := c.keysOn(0, 1)[0]
		p := alone(c, key, func(cfg *commit.Config) { cfg.Timeout = 3 * time.Second })
		var first sync.Once
		var told bool
		var took time.Duration
		c.members[0].setFault(func(sent context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			resp, err := do()
			first.Do(func() {
				begin := time.Now()
				_, told = sent.Deadline()
				<-sent.Done()
				resp, err, took = nil, sent.Err(), time.Since(begin)
			})
			return resp, err
		})
		p.putSome(key, 1)
		require.False(t, told)
		require.Equal(t, 3*time.Second, took)
	})
}
