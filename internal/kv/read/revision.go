package read

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// A read that waits for a revision checks periodically that the clock was not
// rebuilt. The interval backs off, because each check asks the coordinator and
// many readers wait when commits are slow.
const (
	minClockRecheck = 100 * time.Millisecond
	maxClockRecheck = time.Second
)

// Serve calls read with the current feed, the process's watches on all members. It calls
// read again if a compaction by another process has removed the revision that read chose,
// or has ended the feed.
func (r *Reader) Serve(ctx context.Context, read func(f *feed.Feed) error) error {
	for {
		f, err := r.cfg.Feeds.Wait(ctx)
		if err != nil {
			return err
		}
		compacted := r.cfg.Feeds.Compacted.Load()
		err = read(f)
		switch {
		case err == nil:
			return nil
		case errors.Is(err, rpctypes.ErrGRPCCompacted) && !errors.As(err, new(RequestedRevisionError)):
			err = r.catchUp(ctx, compacted)
		}
		switch {
		case err == nil:
		case !f.IsEndError(err):
			return err
		case ctx.Err() != nil:
			return ctx.Err()
		}
	}
}

// catchUp reads the compacted revision from the members, after a compaction by another process.
// The next read then uses at least that revision, and waits until it is closed for the range.
// known is the compacted revision that this process knew before the failed read. catchUp returns
// as soon as one member shows a higher revision, because the read may not need the other members.
// If no member does, as when all were too full to record the compaction, catchUp pauses, so that
// the caller does not retry in a tight loop.
func (r *Reader) catchUp(ctx context.Context, known int64) error {
	compacted := &r.cfg.Feeds.Compacted
	asking, cancel := context.WithCancel(ctx)
	defer cancel()
	err := member.ReadCompacted(asking, r.cfg.Members, func(rev int64) {
		compacted.Raise(rev)
		if compacted.Load() > known {
			cancel()
		}
	})
	switch {
	case compacted.Load() > known:
		return nil
	case err != nil:
		return err
	}
	return syncutil.Pause(ctx, member.MaxReadRetryDelay)
}

// startClock begins to read the clock for a response that depends on the set.
func (r *Reader) startClock(ctx context.Context, set readSet) clock.Reading {
	return r.cfg.Clock.StartReadOf(ctx, set.members())
}

// linearize reads the clock, and waits until its value is closed for the read set. It returns the
// revision to read at, which covers every write acknowledged before the call.
func (r *Reader) linearize(ctx context.Context, f *feed.Feed, set readSet) (int64, error) {
	return r.linearizeFrom(ctx, f, set, r.startClock(ctx, set))
}

// linearizeFrom is like linearize, but uses reading, a read of the clock that the caller has
// already started. The result covers the writes acknowledged before that start.
func (r *Reader) linearizeFrom(ctx context.Context, f *feed.Feed, set readSet, reading clock.Reading) (int64, error) {
	target, epoch, err := reading.Wait(ctx)
	if err != nil {
		return 0, err
	}
	return r.waitClosed(ctx, f, set, target, epoch)
}

// waitClosed waits until target, a value that the clock had in the given epoch, is closed for the
// read set. If the clock moves to another epoch or below target meanwhile, it waits for the
// clock's new value instead. It returns the revision to read at, and records that revision as
// returned.
func (r *Reader) waitClosed(ctx context.Context, f *feed.Feed, set readSet, target, epoch int64) (int64, error) {
	if err := r.confirm(ctx, set); err != nil {
		return 0, err
	}
	for wait := minClockRecheck; ; wait = min(2*wait, maxClockRecheck) {
		waiting, cancel := context.WithTimeout(ctx, wait)
		err := r.await(waiting, f, set, target, epoch)
		cancel()
		if err == nil {
			// For an empty read set, set.closed may be below target, although such a set is
			// closed at any revision.
			at := max(set.closed(f), target)
			r.cfg.Feeds.RecordReturned(at)
			return at, nil
		}
		if !timedOut(ctx, err) {
			return 0, err
		}
		// Give up once the engine has stopped, because target may then never close; see waitKnown.
		if r.cfg.Stopper.Stopped() {
			return 0, r.cfg.Stopper.Cause()
		}
		// The wait has timed out, so read the clock again, in case target can never close. A rebuilt
		// clock may never reach a value from the previous epoch. Members that have exceeded their
		// space quota refuse all writes, so they cannot close a revision above the stamps and fences
		// that they have already stored.
		within := minClockRecheck
		if r.cfg.Clock.Epoch() != epoch || r.cfg.Clock.ReadsMembers() {
			// The clock's value has probably changed in one of those ways, so allow a slow coordinator
			// more time to respond.
			within = wait
		}
		again, cancel := context.WithTimeout(ctx, within)
		if now, e, err := r.cfg.Clock.Read(again); err == nil && (e != epoch || now < target) {
			target, epoch = now, e
		}
		cancel()
	}
}

// confirm makes sure that the clock was not read on a coordinator that has been replaced.
// It skips the check for an empty read set, because such a response contains no keys that
// could be stale, and should not have to wait for a member.
func (r *Reader) confirm(ctx context.Context, set readSet) error {
	if len(set) == 0 {
		return nil
	}
	return r.cfg.Clock.Confirm(ctx)
}

// headerRevision returns the revision for a response's header. The revision may
// be determined concurrently with the read.
type headerRevision func(ctx context.Context) (int64, error)

// readRevision chooses the revision at which to serve a range request, and the
// revision for its header.
func (r *Reader) readRevision(
	ctx context.Context, f *feed.Feed, req *pb.RangeRequest,
) (when readPoint, header headerRevision, err error) {
	if req.Serializable {
		at, header, err := r.serializableRevision(ctx, f, req)
		return readPoint{at: at}, header, err
	}
	set := r.readSetOf(keyspace.RangeOf(req.Key, req.RangeEnd))
	if req.Revision > 0 && req.Revision <= set.closed(f) {
		if err := r.checkRevision(ctx, f, set, req.Revision); err != nil {
			return readPoint{}, nil, WrapIfRequested(err, true)
		}
		return readPoint{at: req.Revision}, r.startHeaderRevision(ctx, f, set, req), nil
	}
	w, err := r.linearize(ctx, f, set)
	if err != nil {
		return readPoint{}, nil, err
	}
	at := w
	if req.Revision > 0 {
		if err := r.checkRevision(ctx, f, set, req.Revision); err != nil {
			return readPoint{}, nil, WrapIfRequested(err, true)
		}
		at = req.Revision
	}
	return readPoint{at: at}, constant(max(w, at)), nil
}

// startHeaderRevision starts to read the clock for a request that names a closed revision,
// so that the keys can be read at the same time. The returned function waits for the
// clock. It returns the revision for the header, and fails if the request's revision has
// been compacted meanwhile.
func (r *Reader) startHeaderRevision(
	ctx context.Context, f *feed.Feed, set readSet, req *pb.RangeRequest,
) headerRevision {
	reading := r.startClock(ctx, set)
	return func(ctx context.Context) (int64, error) {
		w, err := r.linearizeFrom(ctx, f, set, reading)
		if err != nil {
			return 0, err
		}
		return w, WrapIfRequested(r.checkRevision(ctx, f, set, req.Revision), true)
	}
}

// checkRevision fails with etcd's error if rev is compacted or in the future. Otherwise it
// returns once rev is closed for the read set.
func (r *Reader) checkRevision(ctx context.Context, f *feed.Feed, set readSet, rev int64) error {
	if rev < 0 || rev < r.cfg.Feeds.Compacted.Load() {
		return rpctypes.ErrGRPCCompacted
	}
	if rev <= set.closed(f) {
		// Record rev as returned, because it may be closed only for this read set, and not yet for
		// all keys.
		r.cfg.Feeds.RecordReturned(rev)
		return nil
	}
	w, err := r.linearize(ctx, f, set)
	if err == nil && rev > w {
		err = rpctypes.ErrGRPCFutureRev
	}
	return err
}

// compactWait limits how long Compact waits for the current revision to close
// when its own revision is already closed.
const compactWait = 250 * time.Millisecond

// RevisionFor returns the current revision for a call of Compact(rev), once that revision
// is closed on all members. If rev itself is already closed, RevisionFor waits at most
// compactWait, and then returns the process's closed revision instead. The closed revision
// may be stuck because a member needs the space that the compaction would free.
func (r *Reader) RevisionFor(ctx context.Context, f *feed.Feed, rev int64) (int64, error) {
	if rev > f.Log.Closed() {
		return r.linearize(ctx, f, r.allKeys())
	}
	wait, cancel := context.WithTimeout(ctx, compactWait)
	defer cancel()
	at, err := r.linearize(wait, f, r.allKeys())
	if timedOut(ctx, err) {
		return f.Log.Closed(), nil
	}
	return at, err
}

// headerTimeout limits how long a response waits for its header.
const headerTimeout = time.Second

// StartHeader starts to determine a response header whose revision covers every write that any
// process acknowledged before the call. The caller does its work meanwhile, and then calls the
// returned function, which never fails. After headerTimeout, that function falls back to a header
// that covers only the revisions that this process has returned. The timeout expires, for
// example, when the process that held the clock has died and a member is unavailable too.
func (r *Reader) StartHeader(ctx context.Context) (header func(ctx context.Context) *pb.ResponseHeader) {
	reading := r.cfg.Clock.StartRead(ctx)
	return func(ctx context.Context) *pb.ResponseHeader {
		ctx, cancel := context.WithTimeout(ctx, headerTimeout)
		defer cancel()
		f, err := r.cfg.Feeds.Wait(ctx)
		if err != nil {
			return r.cfg.Feeds.PresentHeader()
		}
		h := r.cfg.Feeds.Header()
		if h.Revision, err = r.linearizeFrom(ctx, f, nil, reading); err != nil {
			return r.cfg.Feeds.PresentHeader()
		}
		return h
	}
}

// WaitAllClosed waits until every write acknowledged before the call is closed
// on all members.
func (r *Reader) WaitAllClosed(ctx context.Context) error {
	_, err := r.Revision(ctx)
	return err
}
