package feed

import (
	"context"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// manyWaiting limits how many events above a gap are checked for whether a client's watcher wants
// them. If there are more, the fencer assumes that a watcher waits for one of them.
const manyWaiting = 1024

// onMarks passes the marks that a member's stream has delivered to the fencer, and reports their
// lateness to Config.OnMarks.
func (f *Feed) onMarks(member int, marks mergedlog.Marks) {
	f.cfg.OnMarks(member, f.Fencer.arrived(member, marks))
}

// The following methods implement fencerHost.

func (f *Feed) epoch() int64 { return f.cfg.Clock.Epoch() }

func (f *Feed) syncEpoch(ctx context.Context) { _, _ = f.cfg.Clock.Sync(ctx) }

func (f *Feed) lowestHeld(member int, epoch, from int64) int64 {
	return f.cfg.LowestHeld(member, epoch, from)
}

func (f *Feed) wanted(member int, missing int64) bool {
	sure, evs := f.Log.Waiting(member, missing, manyWaiting)
	return sure || (len(evs) > 0 && f.cfg.Watchers.Wants(member, evs))
}

func (f *Feed) becameUneven() { f.cfg.Watchers.Wake() }

func (f *Feed) stalled(highest int64) { f.cfg.Feeds.present.Raise(highest) }

func (f *Feed) readFence(ctx context.Context, i int) (member.Fence, error) {
	fence, err := f.cfg.Members[i].ReadFence(ctx)
	if err != nil {
		f.cfg.Logger.Debug("failed to read a member's fence", zap.Error(err))
	}
	return fence, err
}

func (f *Feed) raiseFence(ctx context.Context, i int, epoch, rev int64) (member.Fence, error) {
	fence, err := f.RaiseFence(ctx, f.cfg.Members[i], epoch, rev)
	switch {
	case wire.IsFull(err):
		f.fenceElsewhere(epoch, rev)
		f.learnAbandoned(f.stopper.Context(), f.Log.MissingOn(i)) //nolint:contextcheck // the timeout of ctx is for the member
	case err != nil:
		f.cfg.Logger.Debug("failed to raise a member's fence", zap.String("member", f.cfg.Members[i].Name), zap.Error(err))
	case fence.Raised:
		f.cfg.OnFence()
	}
	return fence, err
}

// RaiseFence raises a member's fence to rev in an epoch, and reports the
// resulting fence to the log.
func (f *Feed) RaiseFence(ctx context.Context, m *member.Member, epoch, rev int64) (member.Fence, error) {
	r, err := m.Raise(ctx, epoch, rev)
	f.noteFence(m, err)
	if err == nil && r.Epoch == epoch {
		f.Log.FenceHolds(m.Index, r.Epoch, r.Fence, r.Rev)
	}
	return member.Fence{Epoch: r.Epoch, Fence: r.Fence, Rev: r.Rev, Raised: r.Changed}, err
}
