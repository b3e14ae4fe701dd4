package feed

import (
	"context"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
)

// manyWaiting is the number of events above W at which the fencer stops
// checking them and assumes that a watcher wants one.
const manyWaiting = 1024

// newFeedFencer returns the fencer for f's log.
func newFeedFencer(f *Feed) *gapFencer {
	cfg := fencerConfig{
		Log: f.Log, Epoch: f.cfg.Clock.Epoch, Holds: func(stamp int64) bool { return f.cfg.Holds(stamp) },
		Sync: func(ctx context.Context) { _, _ = f.cfg.Clock.Sync(ctx) },
		Wanted: func() bool {
			callers, evs := f.Log.Waiting(manyWaiting)
			return callers || len(evs) == manyWaiting || f.hub.Wants(evs)
		},
		OnRaise: f.cfg.OnFence, OnStuck: func() { f.hub.Wake() },
		OnError: func(i int, err error) {
			f.cfg.Logger.Debug("failed to read or raise a member's fence", zap.String("member", f.cfg.Members[i].Name), zap.Error(err))
		},
	}
	for _, m := range f.cfg.Members {
		cfg.Members = append(cfg.Members, fencerMember{
			Read: m.ReadFence,
			Raise: func(ctx context.Context, epoch, rev int64) (member.Fence, error) {
				return f.RaiseFence(ctx, m, epoch, rev)
			},
			WaitReached: func(ctx context.Context, rev int64) error { return f.Log.WaitReached(ctx, m.Index, rev) },
			Position:    func() int64 { return f.Log.Position(m.Index).Rev },
		})
	}
	return newFencer(cfg)
}

// RaiseFence raises a member's fence to rev in an epoch, and reports the
// resulting fence to the log.
func (f *Feed) RaiseFence(ctx context.Context, m *member.Member, epoch, rev int64) (member.Fence, error) {
	r, err := m.Raise(ctx, epoch, rev)
	if err == nil && r.Epoch == epoch {
		f.Log.FenceHolds(m.Index, r.Epoch, r.Fence, r.Rev)
	}
	return member.Fence{Epoch: r.Epoch, Fence: r.Fence, Rev: r.Rev, Raised: r.Changed}, err
}
