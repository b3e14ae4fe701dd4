package feed

import (
	"context"
	"time"

	"go.uber.org/zap"
)

// abandonedTimeout is the initial timeout for reading the abandoned stamps from the
// coordinator. It is short because the next attempt to raise the fence waits for the read.
const abandonedTimeout = time.Second

// fenceElsewhere asks the fencer to close rev on all members, after a full member has refused the
// fence. If another member has space, it stores rev as its fence. That allows learnAbandoned to
// close the abandoned stamps up to rev. If no member has space, the attempts show the process that
// all are full, and it then reads the clock from the members instead of the coordinator.
func (f *Feed) fenceElsewhere(epoch, rev int64) { f.Fencer.Await(epoch, rev, nil) }

// learnAbandoned reads from the coordinator which stamps >= from their writers have
// abandoned. It closes those stamps in the log, and returns them.
//
// If the coordinator loses its data, the next clock begins at the members' highest stamp or
// fence, and may allocate a higher stamp again. So an abandoned stamp counts only if a
// member has stored a stamp or fence at least as high, during the stamp's epoch.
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
