package crosstxn

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/commit"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/internal/tracing"
)

// rollForward applies the parts of all transactions in a decision record, and
// then removes the record. Any process may repeat any step. It retries until
// ctx ends.
func (r *Runner) rollForward(ctx context.Context, primary int, id format.TxnID, d format.Decision) error {
	var g errgroup.Group // An unavailable member must delay only its own parts.
	var ids []format.TxnID
	for _, t := range d.All(id) {
		// A resolver may have written an abort record for t before it found t
		// in this record.
		ids = append(ids, t.ID)
		g.Go(func() error { return r.applyAll(ctx, t, func(int) {}) })
	}
	if err := g.Wait(); err != nil {
		return err
	}
	for chunk := range slices.Chunk(ids, translate.MaxCompares(r.cfg.MaxTxnOps)) {
		if _, err := r.sendWithRetry(ctx, primary, removeDecisions(chunk)); err != nil {
			return err
		}
	}
	return nil
}

// applyAll applies the parts of a decided transaction, in order on each member.
// It retries until ctx ends. It calls release, possibly more than once, when a
// member's last part is applied or an attempt there fails. Otherwise a
// transaction waiting for that member's latches would hold its latches on other
// members until this one recovers.
func (r *Runner) applyAll(ctx context.Context, d format.Decided, release func(member int)) error {
	of := map[int][]format.DecidedPart{}
	for _, p := range d.Parts {
		m, err := r.cfg.Ring.Member(p.Member)
		if err != nil {
			return err
		}
		of[m] = append(of[m], p)
	}
	var g errgroup.Group // Do not cancel on error: the parts are decided.
	for member, parts := range of {
		g.Go(func() error {
			for i, p := range parts {
				req := &pb.TxnRequest{}
				if err := proto.Unmarshal(p.Txn, req); err != nil {
					return err
				}
				err := r.applyPart(ctx, member, req, d.ID, d.Stamp, func(err error) {
					if err != nil || i == len(parts)-1 {
						release(member)
					}
				})
				if err != nil {
					return err
				}
			}
			return nil
		})
	}
	return g.Wait()
}

// applyPart applies a part of the transaction that was decided at stamp. It
// also succeeds if the part was applied before.
func (r *Runner) applyPart(
	ctx context.Context, member int, part *pb.TxnRequest, id format.TxnID, stamp int64, onAttempt func(error),
) error {
	for {
		resp, err := r.sendWithRetry(ctx, member, part, onAttempt)
		if err != nil || resp.Succeeded {
			return err
		}
		locked := partUnderLocks(part, resp, id, stamp)
		if locked == nil {
			return nil
		}
		if resp, err = r.sendWithRetry(ctx, member, locked); err != nil || resp.Succeeded {
			return err
		}
	}
}

// sendWithRetry sends an idempotent request until the member accepts it or ctx
// ends. It calls onAttempt with the error of each attempt.
func (r *Runner) sendWithRetry(
	ctx context.Context, at int, req *pb.TxnRequest, onAttempt ...func(error),
) (*pb.TxnResponse, error) {
	m := r.cfg.Members[at]
	for warned := false; ; {
		sendCtx, cancel := r.cfg.Stopper.WithGrace(r.cfg.Timeout, member.CloseTimeout)
		resp, err := m.Send(tracing.Follow(sendCtx, ctx), req)
		cancel()
		for _, f := range onAttempt {
			f(err)
		}
		if err == nil {
			return resp, nil
		}
		m.MarkSuspect()
		if rejected := commit.Definite(err) || wire.IsFull(err); rejected && !warned {
			warned = true
			r.cfg.Logger.Warn("member rejected a part of a decided transaction; the closed revision cannot advance until it is applied", zap.String("member", m.Name), zap.Error(err))
		}
		r.cfg.Logger.Debug("could not apply a part of a decided transaction; retrying",
			zap.String("member", m.Name), zap.Error(err))
		if syncutil.Pause(ctx, member.MaxReadRetryDelay) != nil {
			return nil, err
		}
	}
}

// FinishDecided applies all transactions decided at or below the stamp now,
// before a feed starts there. The streams may have started after some of their
// parts, and would otherwise wait for those forever. The caller must have
// fenced every member at now, so that no more such decisions can commit.
// FinishDecided returns once the streams have passed all the parts, or with an
// error from a member, ctx or the log.
func (r *Runner) FinishDecided(ctx context.Context, f *feed.Feed, now int64) error {
	err := r.eachMember(ctx, func(ctx context.Context, m *member.Member) error {
		decided, err := member.RetryTransient(ctx, m.ReadDecided)
		for id, d := range decided {
			switch {
			case err != nil:
			case d.Aborted && d.Epoch < r.cfg.Clock.Epoch(): // Its writer can no longer decide it.
				_, err = r.sendWithRetry(ctx, m.Index, removeDecisions([]format.TxnID{id}))
			case !d.Aborted && slices.ContainsFunc(d.All(id), func(t format.Decided) bool { return t.Stamp <= now }):
				err = r.rollForward(ctx, m.Index, id, d)
			}
		}
		return err
	})
	if err != nil {
		return err
	}
	return r.eachMember(ctx, func(ctx context.Context, m *member.Member) error {
		rev, err := member.RetryTransient(ctx, m.Revision)
		if err != nil {
			return wire.WithMember(m.Name, err)
		}
		return m.NotReached(rev, f.Log.WaitReached(ctx, m.Index, rev))
	})
}

// eachMember calls f for all members with syncutil.FanOut.
func (r *Runner) eachMember(ctx context.Context, f func(ctx context.Context, m *member.Member) error) error {
	return syncutil.FanOut(ctx, len(r.cfg.Members), func(ctx context.Context, i int) error {
		return f(ctx, r.cfg.Members[i])
	})
}
