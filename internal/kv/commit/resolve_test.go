package commit_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// Resolve reads the outcome of a stamp from the member's log, or ensures that
// the stamp never commits.
func TestResolve(t *testing.T) {
	noSpace := func(do func() (*pb.TxnResponse, error), commits bool) (*pb.TxnResponse, error) {
		if commits {
			_, _ = do()
		}
		return nil, rpctypes.ErrGRPCNoSpace
	}
	for name, tc := range map[string]struct {
		req   func(stamp int64) *pb.TxnRequest
		fault fault
		kind  mergedlog.OutcomeKind
		why   format.MarkKind
		err   error
	}{
		"committed": {req: setClock, fault: loseReply, kind: mergedlog.Committed, why: format.MarkCommitted},
		"rejected":  {req: reject, fault: loseReply, kind: mergedlog.Rejected, why: format.MarkPinned},
		"dead":      {req: setClock, fault: loseRequest, kind: mergedlog.Dead},
		"rejected by the server": {
			req: setClock, err: rpctypes.ErrGRPCPermissionDenied,
			fault: func(context.Context, *pb.TxnRequest, func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
				return nil, rpctypes.ErrGRPCPermissionDenied
			},
		},
		"no space, committed": {
			req: setClock, kind: mergedlog.Committed, why: format.MarkCommitted,
			fault: func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
				return noSpace(do, true)
			},
		},
		"no space": {
			req: setClock, err: rpctypes.ErrGRPCNoSpace,
			fault: func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
				return noSpace(do, false)
			},
		},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 1, func(t *testing.T, c *cluster) {
				p := c.start(func() time.Duration { return 5 * time.Millisecond })
				c.members[0].setFault(tc.fault)
				s, err := p.sendUnqueued(tc.req)
				c.members[0].setFault(nil)
				require.Error(t, err)
				out, err := p.Resolve(0, s, err)
				require.Equal(t, tc.err, err)
				require.Equal(t, tc.kind, out.Kind)
				require.Equal(t, tc.why, out.Reason)
				_, fence := c.members[0].fence()
				require.Equal(t, tc.kind == mergedlog.Dead, fence >= s.Rev, "a fence is raised only as a last resort")
				if err != nil {
					p.Abandon(s)
					require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(s.Rev))
				} else {
					p.Release(s)
				}
				p.log.Untrack(0, s.Epoch, s.Rev)
				p.stop()
				c.requireResolved(p)
			})
		})
	}
}

// Without a log, the outcome stays unknown.
func TestResolveFailsWithoutALog(t *testing.T) {
	for name, cause := range map[string]error{"lost": errFault, "no space": rpctypes.ErrGRPCNoSpace} {
		t.Run(name, func(t *testing.T) {
			bubble(t, 1, func(t *testing.T, c *cluster) {
				p := c.start(nil)
				c.members[0].setFault(loseRequest)
				s, err := p.sendUnqueued(setClock)
				require.Error(t, err)
				time.AfterFunc(time.Minute, p.Close)
				began := time.Now()
				_, err = p.Resolve(0, s, errFault) // no fence can be raised
				require.ErrorIs(t, err, commit.ErrUnknown)
				require.NotErrorIs(t, err, commit.ErrClosed)
				require.Equal(t, time.Minute, time.Since(began))

				p.log.Untrack(0, s.Epoch, s.Rev)
				_, err = p.Resolve(0, s, cause)
				require.ErrorIs(t, err, commit.ErrUnknown)
			})
		})
	}
}

func TestLostReplyIsResolved(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(func() time.Duration { return 5 * time.Millisecond })
		for i, req := range []*pb.TxnRequest{kvtest.PutTxn("a", "v"), kvtest.DeleteTxn("a", ""), kvtest.PutTxn("b", ""), kvtest.DeleteTxn("b", "z")} {
			c.members[0].setFault(once(loseReply))
			r, err := p.try(ctx, req)
			require.NoError(t, err)
			require.True(t, r.Resolved)
			require.True(t, r.Outcome.Committed)
			require.False(t, r.Outcome.Fenced)
			require.Equal(t, int64(2+i), r.Stamp, "it was sent once")
			require.Equal(t, c.marksOf(1, r.Stamp)[0].rev, r.Outcome.MemberRev)
		}
		_, f := c.members[0].fence()
		require.Equal(t, int64(5), f, "the exclusive one's: what the log shows in time is not fenced")
		p.stop()
		c.requireResolved(p)
	})
}

// If the response to a guard's rejection is lost, the outcome still blames the
// guard and not a fence: the operation was built on stale state.
func TestLostRejectionReportsItsReason(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p, q := c.start(nil), c.start(nil)
		c.members[0].setFault(once(func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			_, err := q.write(ctx, kvtest.PutTxn("a", "theirs"))
			require.NoError(t, err)
			return loseReply(ctx, nil, do)
		}))
		r, err := p.try(ctx, kvtest.PutTxn("a", "mine"))
		require.NoError(t, err)
		require.True(t, r.Resolved)
		require.False(t, r.Outcome.Committed)
		require.False(t, r.Outcome.Fenced)
		p.stop()
		q.stop()
		c.requireResolved(p)
	})
}

func TestLostRequestIsDead(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		for _, req := range []*pb.TxnRequest{kvtest.PutTxn("a", "v"), kvtest.DeleteTxn("a", "z")} {
			c.members[0].setFault(once(loseRequest))
			r, err := p.try(ctx, req)
			require.NoError(t, err)
			require.True(t, r.Resolved)
			require.False(t, r.Outcome.Committed)
			_, f := c.members[0].fence()
			require.Equal(t, r.Stamp, f, "only the fence decides the outcome")
			require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(r.Stamp), "other members need no fence")
			r, err = p.try(ctx, req)
			require.NoError(t, err)
			require.True(t, r.Outcome.Committed)
		}
		p.stop()
		c.requireResolved(p)
	})
}

// A request may arrive long after its sender timed out.
func TestLateRequestIsRejected(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil)
		c.members[0].setFault(once(func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			time.AfterFunc(10*time.Second, func() { _, _ = do() })
			return nil, errFault
		}))
		r, err := p.write(ctx, kvtest.PutTxn("a", "v"))
		require.NoError(t, err)
		require.Equal(t, int64(3), r.Stamp)
		time.Sleep(time.Minute)
		require.Equal(t, []string{"v"}, values(c.members[0].puts))
		require.Equal(t, []format.MarkKind{format.MarkAbandoned}, c.markKinds(2), "no process saw the rejection")
		p.stop()
		c.requireResolved(p)
	})
}

// etcd applies the first request that exceeds its quota, but still returns a
// no-space error.
func TestOutOfSpaceMayHaveCommitted(t *testing.T) {
	bubble(t, 2, func(t *testing.T, c *cluster) {
		p := c.start(func() time.Duration { return 50 * time.Millisecond })
		c.members[0].setFault(func(_ context.Context, _ *pb.TxnRequest, do func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			_, err := do()
			require.NoError(t, err)
			return nil, rpctypes.ErrGRPCNoSpace
		})
		r, err := p.try(ctx, kvtest.PutTxn("a", ""))
		require.NoError(t, err)
		require.True(t, r.Outcome.Committed)
		require.True(t, r.Resolved)
		time.Sleep(time.Second)
		require.Equal(t, []format.MarkKind{format.MarkCommitted}, c.markKinds(r.Stamp), "the stamp committed and was not also abandoned")
		c.members[0].setFault(nil)
		p.stop()
		c.requireResolved(p)
	})
}

// The outcome stays unknown if the log was compacted in the meantime.
func TestOutOfSpaceAndNoLog(t *testing.T) {
	bubble(t, 1, func(t *testing.T, c *cluster) {
		p := c.start(nil, func(cfg *commit.Config) { cfg.InDoubt = forgetful{cfg.InDoubt} })
		c.members[0].setFault(once(func(context.Context, *pb.TxnRequest, func() (*pb.TxnResponse, error)) (*pb.TxnResponse, error) {
			return nil, rpctypes.ErrGRPCNoSpace
		}))
		_, err := p.try(ctx, kvtest.PutTxn("a", ""))
		require.ErrorIs(t, err, commit.ErrUnknown)
		require.ErrorIs(t, err, mergedlog.ErrForgotten)
		require.False(t, p.holds(2))
		require.Empty(t, c.markKinds(2), "it may have committed: it is not marked elsewhere")
	})
}

type forgetful struct{ commit.InDoubtTracker }

func (forgetful) Seen(context.Context, int, int64, int64, int64) (mergedlog.Outcome, error) {
	return mergedlog.Outcome{}, mergedlog.ErrForgotten
}
