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

// rollForward applies the parts of all transactions that a record on their primary decides, and removes it. Every step may be repeated, by
// anybody. It tries until ctx ends.
func (r *Runner) rollForward(ctx context.Context, primary int, id format.TxnID, d format.Decision) error {
	var g errgroup.Group // a member that is away keeps only its own from landing
	var ids []format.TxnID
	for _, t := range d.All(id) {
		ids = append(ids, t.ID) // somebody may have noted that he gives it up, before he has found it here
		g.Go(func() error { return r.applyAll(ctx, t, func(int) {}) })
	}
	if err := g.Wait(); err != nil {
		return err
	}
	for some := range slices.Chunk(ids, translate.Width(r.cfg.MaxTxnOps)) {
		if _, err := r.insist(ctx, primary, removeDecisions(some)); err != nil {
			return err
		}
	}
	return nil
}

// applyAll applies the parts of a decided transaction, each at its member, those of one member in their order. It tries until ctx
// ends. It calls over, once or more often, for each member when the last part is applied there; or one was refused, so that who
// has latches on other members does not hold these until this one is back.
func (r *Runner) applyAll(ctx context.Context, d format.Decided, over func(member int)) error {
	of := map[int][]format.DecidedPart{}
	for _, p := range d.Parts {
		m, err := r.cfg.Ring.Member(p.Member)
		if err != nil {
			return err
		}
		of[m] = append(of[m], p)
	}
	var g errgroup.Group // none is cancelled: the parts are decided
	for member, parts := range of {
		g.Go(func() error {
			for i, p := range parts {
				req := &pb.TxnRequest{}
				if err := proto.Unmarshal(p.Txn, req); err != nil {
					return err
				}
				err := r.applyPart(ctx, member, req, d.ID, d.Stamp, func(err error) {
					if err != nil || i == len(parts)-1 {
						over(member)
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
func (r *Runner) applyPart(ctx context.Context, member int, part *pb.TxnRequest, id format.TxnID, stamp int64, tried func(error)) error {
	for {
		resp, err := r.insist(ctx, member, part, tried)
		if err != nil || resp.Succeeded {
			return err
		}
		locked := partUnderLocks(part, resp, id, stamp)
		if locked == nil {
			return nil
		}
		if resp, err = r.insist(ctx, member, locked); err != nil || resp.Succeeded {
			return err
		}
	}
}

// insist sends a request until the member answers it: one that may be sent any number of times. It calls tried after every
// attempt, with the attempt's error.
func (r *Runner) insist(ctx context.Context, at int, req *pb.TxnRequest, tried ...func(error)) (*pb.TxnResponse, error) {
	m := r.cfg.Members[at]
	for warned := false; ; {
		sending, cancel := r.cfg.Life.Lingering(r.cfg.Timeout, member.Linger)
		resp, err := m.Send(tracing.Follow(sending, ctx), req)
		cancel()
		for _, f := range tried {
			f(err)
		}
		if err == nil {
			return resp, nil
		}
		m.NoteAway()
		if refused := commit.Definite(err) || wire.Full(err); refused && !warned {
			warned = true
			r.cfg.Logger.Warn("a member refuses a part of a decided transaction; the closed revision stands still until it does not", zap.String("member", m.Name), zap.Error(err))
		}
		r.cfg.Logger.Debug("a member did not take a decided part; trying again", zap.String("member", m.Name), zap.Error(err))
		if syncutil.Pause(ctx, member.AwayRetry) != nil {
			return nil, err
		}
	}
}

// FinishDecided applies what was decided at or below the stamp now, before a feed starts there. The caller has fenced every
// member at now: no more of that can be decided. The streams may have begun behind some of the parts, so that they would wait for
// these for ever. It returns when the streams have passed all of them, or with the error of a member, ctx or the log.
func (r *Runner) FinishDecided(ctx context.Context, f *feed.Feed, now int64) error {
	err := r.eachMember(ctx, func(ctx context.Context, m *member.Member) error {
		decided, err := member.Persist(ctx, m.ReadDecided)
		for id, d := range decided {
			switch {
			case err != nil:
			case d.GivenUp && d.Epoch < r.cfg.Clock.Epoch(): // its writer cannot decide it any more
				_, err = r.insist(ctx, m.Index, removeDecisions([]format.TxnID{id}))
			case !d.GivenUp && slices.ContainsFunc(d.All(id), func(t format.Decided) bool { return t.Stamp <= now }):
				err = r.rollForward(ctx, m.Index, id, d)
			}
		}
		return err
	})
	if err != nil {
		return err
	}
	return r.eachMember(ctx, func(ctx context.Context, m *member.Member) error {
		rev, err := member.Persist(ctx, m.Revision)
		if err != nil {
			return wire.Name(m.Name, err)
		}
		return m.NotReached(rev, f.Log.WaitReached(ctx, m.Index, rev))
	})
}

// eachMember is lifetime.FanOut over all members.
func (r *Runner) eachMember(ctx context.Context, f func(ctx context.Context, m *member.Member) error) error {
	return syncutil.FanOut(ctx, len(r.cfg.Members), func(ctx context.Context, i int) error { return f(ctx, r.cfg.Members[i]) })
}
