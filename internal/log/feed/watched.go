package feed

import (
	"context"
	"time"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// Watchers is what a feed knows of the process's watchers. They call the methods
// in this file, which watch.Members describes.
type Watchers interface {
	// Wants reports whether a watcher that needs a member waits for any of the
	// events.
	Wants(member int, evs []*mergedlog.Event) bool
	// Wake reports that Feed.Uneven has become true.
	Wake()
}

// MembersOf returns the members that may hold keys of a range, or nil for all.
func (f *Feed) MembersOf(keys keyspace.Range) []int {
	if members := f.cfg.Ring.MembersOf(keys.Key, keys.End); len(members) < len(f.cfg.Members) {
		return members
	}
	return nil
}

// Follow makes the streams deliver the events of an interest, until Leave.
func (f *Feed) Follow(in mergedlog.Interest) {
	for _, m := range f.cfg.Ring.MembersOf(in.Keys.Key, in.Keys.End) {
		f.streams[m].want(in)
	}
}

// Leave undoes one call of Follow.
func (f *Feed) Leave(in mergedlog.Interest) {
	for _, m := range f.cfg.Ring.MembersOf(in.Keys.Key, in.Keys.End) {
		f.streams[m].leave(in)
	}
}

// coverTimeout limits how long a watch from the current revision waits for its
// keys to be covered, because a member may be unavailable.
const coverTimeout = time.Second

// Covered returns a revision above which the log has the events of a followed
// interest, or 0.
func (f *Feed) Covered(ctx context.Context, in mergedlog.Interest) (above int64) {
	ctx, cancel := context.WithTimeout(ctx, coverTimeout)
	defer cancel()
	for _, m := range f.cfg.Ring.MembersOf(in.Keys.Key, in.Keys.End) {
		highest, ok := f.streams[m].covered(ctx, in)
		if !ok {
			return 0
		}
		above = max(above, highest)
	}
	f.cfg.Feeds.RecordReturned(above)
	return above
}

// Uneven reports whether some members may have closed more than W. There is no W
// while the feed is in degraded mode.
func (f *Feed) Uneven() bool { return f.Log.Closed() == 0 || f.Fencer.Uneven() }

// Await makes the fencer close a revision, as far as it is known to exist.
func (f *Feed) Await(rev int64) {
	f.Fencer.Await(f.cfg.Clock.Epoch(), min(rev, f.cfg.Feeds.Known()), nil)
}

// Passed lets the log drop compacted events up to rev.
func (f *Feed) Passed(rev int64) {
	f.passed.Raise(rev)
	f.Forget()
}
