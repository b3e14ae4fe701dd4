package feed

import (
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// Feed is one unbroken run of the members' streams, with the merged log that
// they fill. If compaction overtakes a stream, the process has lost events, so
// the feed ends and the engine opens a new one. A Feed is safe for concurrent
// use.
type Feed struct {
	// Log and Fencer are set by Open and never change.
	Log    *mergedlog.Log
	Fencer *gapFencer

	cfg     *Config
	locks   Resolver
	view    *View
	streams []*stream // by member

	// passed is the revision up to which the clients' synced watchers have been given their events;
	// see Passed.
	passed    syncutil.Watermark
	forgotten syncutil.Watermark // forgotten is the last compacted revision that Forget has passed to the log.
	floors    floors             // floors holds the compacted revision at the start of each Retention that is in use.

	slowestRequest syncutil.Watermark // slowest request in Open, in nanoseconds
	opened         []atomic.Bool      // opened records, by member, whether the member's stream has been opened.
	refusing       []syncutil.Outage  // refusing records, by member, whether the member refuses fences; see noteFence.
	service        []memberService    // service holds, by member, the results of the periodic checks in unserved.go.
	abandonedReads wire.RetryTimeout  // abandonedReads is the timeout for learnAbandoned's reads of the coordinator.

	stopper *syncutil.Stopper // stopper stops when the feed ends, with the feed's error as its cause.
	once    sync.Once         // once makes only the first call of Feed.end take effect.
}

// end stops the feed. Its readers get err.
func (f *Feed) end(err error) {
	f.once.Do(func() {
		f.Log.Fail(err)
		f.stopper.Stop(err)
		if !f.cfg.Stopper.Stopped() && !errors.Is(err, syncutil.ErrClosed) {
			f.cfg.Logger.Warn("the merged log ended", zap.Error(err))
		}
	})
}

// Close ends the feed with syncutil.ErrClosed, unless it has already ended, and
// waits for its goroutines. It is idempotent. A function started by Go must not
// call it.
func (f *Feed) Close() {
	f.end(syncutil.ErrClosed)
	f.stopper.Wait()
}

// Done returns a channel that is closed when the feed ends.
func (f *Feed) Done() <-chan struct{} { return f.stopper.Context().Done() }

// Err returns why the feed ended, or nil. After ErrFatal the process must stop.
// After mergedlog.ErrOverrun a new feed can be opened.
func (f *Feed) Err() error { return f.stopper.Cause() }

// Ended reports whether the feed has ended or is ending. Its log then receives
// no more events.
func (f *Feed) Ended() bool { return f.Log.Err() != nil }

// IsEndError reports whether err is caused by the end of the feed. A new feed
// follows unless the process stops.
func (f *Feed) IsEndError(err error) bool {
	end := f.Log.Err()
	return end != nil && errors.Is(err, end)
}

// OrEnd replaces a non-nil err with the feed's error if the feed has ended, because the end
// of the feed may have caused err. Otherwise it returns err.
func (f *Feed) OrEnd(err error) error {
	if end := f.Log.Err(); err != nil && end != nil {
		return end
	}
	return err
}

// Go runs fn in a goroutine whose context ends with the feed. Close waits for
// it. Go does nothing if the feed has ended.
func (f *Feed) Go(fn func(ctx context.Context)) {
	f.stopper.Spawn(func() { fn(f.stopper.Context()) })
}

// everything is the set of all keys.
var everything = keyspace.SetOf(keyspace.From([]byte{0}))

// Lo returns the member's last etcd revision before it committed any stamp above r. It
// searches the member's history if the log does not know the answer.
func (f *Feed) Lo(ctx context.Context, index int, r int64) (int64, error) {
	if r >= 0 {
		if lo, _, ok := f.Log.Lo(index, r); ok {
			return lo, nil
		}
	}
	ctx, cancel := f.cfg.Stopper.WithContext(ctx)
	defer cancel()
	return f.view.history.Lo(ctx, index, r)
}

// Forget drops compacted events from the log, except those that a Retention keeps, or that clients'
// synced watchers have not been given yet.
func (f *Feed) Forget() {
	r := min(f.cfg.Feeds.Compacted.Load(), f.passed.Load()+1)
	if r <= f.forgotten.Load() {
		return
	}
	if r = min(r, f.floors.lowest()); r > f.forgotten.Load() {
		f.forgotten.Raise(r)
		f.Log.SetCompacted(r)
	}
}

// Grace returns how long a live writer may currently take to commit: the longest grace period of
// any member, and at least MinGrace.
func (f *Feed) Grace() time.Duration {
	if f.Fencer == nil { // Tests create feeds that have no fencer.
		return MinGrace
	}
	return f.Fencer.Grace()
}

// learnCompacted reads the compacted revision from the members, so that it can be reported to the
// clients' watchers that compaction cancels.
func (f *Feed) learnCompacted() {
	// Ignore an error. The watchers then get the compacted revision that is already known.
	_ = member.ReadCompacted(f.stopper.Context(), f.cfg.Members, func(rev int64) { f.cfg.Feeds.Compacted.Raise(rev) })
}
