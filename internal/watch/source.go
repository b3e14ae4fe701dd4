package watch

import (
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// Source is the log that a hub serves. All methods are safe for concurrent use.
// Only Covered, Replay and ReplayKey may block.
type Source interface {
	// Closed returns the closed revision. It never decreases.
	Closed() int64
	// Returned returns the highest revision that this process may have returned
	// to a client, whether closed or not. It is at least Closed and Compacted.
	// A watch without a start revision begins above it.
	Returned() int64
	// RecordReturned records that a revision is about to be returned to a
	// client. It may be above Closed while a member is unavailable.
	RecordReturned(rev int64)
	// Await signals that a stream is waiting for a revision to close.
	Await(rev int64)
	// Compacted returns the compacted revision, or 0. Watches that start below
	// it are canceled.
	Compacted() int64
	// Follow adds a reference to a range of watched keys, and Leave removes
	// one. The log should hold the events of followed keys in full, not as
	// unread events. Both are fast.
	Follow(keys keyspace.Range)
	Leave(keys keyspace.Range)
	// Covered waits briefly until the log receives all writes to the followed
	// keys, and returns a revision above which it has them. It returns 0 if
	// that does not happen in time.
	Covered(ctx context.Context, keys keyspace.Range) int64
	// Since returns the events with stamps in [from, Closed()], in order, in a
	// slice that the caller owns. It stops at maxEvents but never splits a
	// stamp. next is the revision to continue from, which is Closed()+1 if no
	// events remain. It returns mergedlog.ErrEvicted if from is no longer in
	// memory. Any other error is final.
	Since(from int64, maxEvents int) (evs []*mergedlog.Event, next int64, err error)
	// Floor returns the revision below which Since fails.
	Floor() int64
	// ReplayTo returns the revision up to which a watcher below the floor needs
	// Replay. It is at least Floor()-1.
	ReplayTo() int64
	// Moved returns a channel that is closed when Closed, or ClosedOn for some
	// members, next grows. Call it before reading either.
	Moved() <-chan struct{}
	// MembersOf returns the members that may hold keys of a range, or nil for
	// all members.
	MembersOf(keys keyspace.Range) []int
	// Stuck reports whether an unavailable member holds up Closed. ClosedOn
	// returns the closed revision of the given members alone, and SinceOn is
	// like Since for their events above Closed.
	Stuck() bool
	ClosedOn(members []int) int64
	SinceOn(members []int, from int64, maxEvents int) (evs []*mergedlog.Event, next int64, err error)
	// Passed reports that the dispatcher no longer needs events up to rev.
	// Compaction must not evict later events, because it never cancels a synced
	// watcher.
	Passed(rev int64)
	// Needs reports that no current watcher needs events below rev from memory.
	// Until then the source keeps a burst of newly released events, within its
	// limits.
	Needs(rev int64)
	// Replay reads events that were evicted or are unread: those of the keys
	// with stamps in [from, to], in order. All events of a stamp arrive in one
	// call of fn, which may keep the events but not the slice. Replay returns a
	// *CompactedError if compaction overtakes it, and fn's error if fn fails.
	// The hub retries after any other error.
	Replay(ctx context.Context, keys keyspace.Set, from, to int64, fn func(evs []*mergedlog.Event) error) error
	// ReplayKey is like Replay for a single key, and reads little besides that
	// key's changes. It returns false, without calling fn, if the key cannot be
	// replayed this way.
	ReplayKey(ctx context.Context, key []byte, from, to int64, fn func(evs []*mergedlog.Event) error) (bool, error)
	// Header returns a new header with every field set but the revision.
	Header() *pb.ResponseHeader
	// Done is closed when the log has ended. Err then returns the reason.
	Done() <-chan struct{}
	Err() error
}

// CompactedError means that the requested history has been compacted.
type CompactedError struct {
	Rev int64 // the compacted revision
}

func (e *CompactedError) Error() string {
	return fmt.Sprintf("metaetcd: history below revision %d is compacted", e.Rev)
}

// Options configures a hub. The zero value gives etcd's defaults.
type Options struct {
	// MaxRequestBytes is the size at which responses are split: between
	// revisions for all watchers, and into fragments for those that request it.
	// The default is 1.5 MiB.
	MaxRequestBytes int
	// QueueBytes limits the size of the events in one stream's queue. The
	// default is 4 MiB.
	QueueBytes int
	// ProgressInterval is the time between notifications to an idle watcher
	// with progress_notify. Jitter adds up to a tenth. The default is 10
	// minutes.
	ProgressInterval time.Duration
	// Leaders implements clientv3.WithRequireLeader. If it is nil, that option
	// has no effect.
	Leaders Leaders
	// Logger logs failures to read history. The default discards them.
	Logger *zap.Logger
}

func (o Options) withDefaults() Options {
	if o.MaxRequestBytes <= 0 {
		o.MaxRequestBytes = 3 << 19
	}
	if o.QueueBytes <= 0 {
		o.QueueBytes = 4 << 20
	}
	if o.ProgressInterval <= 0 {
		o.ProgressInterval = 10 * time.Minute
	}
	if o.Logger == nil {
		o.Logger = zap.NewNop()
	}
	return o
}
