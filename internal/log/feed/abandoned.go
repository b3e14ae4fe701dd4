package feed

import (
	"context"
	"time"

	"go.uber.org/zap"
)

// abandonedTimeout limits a read of the coordinator's abandoned stamps at first,
// because the next attempt to raise the fence waits for it.
const abandonedTimeout = time.Second

// fenceElsewhere makes the fencer close rev on all members, after one has refused the
// fence. Either another member records rev, which learnAbandoned needs, or the process
// finds that all are full, and reads the clock from them.
func (f *Feed) fenceElsewhere(epoch, rev int64) { f.Fencer.Await(epoch, rev, nil) }

// learnAbandoned closes the stamps, from the given one on, that their writers have
// recorded on the coordinator as abandoned. It returns them.
//
// The coordinator may lose its data, and the next clock then begins at the members'
// highest stamp or fence. So a stamp counts only if a member has recorded one at
// least as high while it was in the stamp's epoch.
func (f *Feed) learnAbandoned(ctx context.Context, from int64) []int64 {
	ctx, cancel := f.abandonedReads.Limit(ctx)
	defer cancel()
	epoch := f.cfg.Clock.Epoch()
	stamps, err := f.cfg.Clock.Abandoned(ctx, epoch, from, f.Log.RecordedIn(epoch))
	if err != nil {
		f.cfg.Logger.Debug("failed to read the abandoned stamps", zap.Error(err))
	}
	f.Log.MarkAbandoned(stamps)
	return stamps
}
