package read

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/cluster/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/feed"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// lookAgain is how soon a read that waits for a revision makes sure that the clock it came from is still there, and lookAgainMost
// how rarely: where landings are slow, many readers wait, and each time asks the coordinator.
const (
	lookAgain     = 100 * time.Millisecond
	lookAgainMost = time.Second
)

// Serve runs read at a present revision, again when compaction by another process overtook it: this process was behind.
func (r *Reader) Serve(ctx context.Context, read func(f *feed.Feed) error) error {
	for {
		f, err := r.cfg.Feeds.Wait(ctx)
		if err != nil {
			return err
		}
		err = read(f)
		switch {
		case err == nil:
			return nil
		case errors.Is(err, rpctypes.ErrGRPCCompacted) && !errors.As(err, new(AskedError)):
			err = r.catchUp(ctx)
		}
		switch {
		case err == nil:
		case !f.Overtook(err):
			return err
		case ctx.Err() != nil:
			return ctx.Err()
		}
	}
}

// catchUp learns of a compaction by another process. What is read next is at or above its revision, and waits until that is closed for the range.
// The member that has the record is not waited for while it is away: what is read may lie on others.
func (r *Reader) catchUp(ctx context.Context) error {
	asking, done := syncutil.Until(ctx, r.cfg.CompactedOn.There())
	rec, err := r.cfg.CompactedOn.ReadRecords(asking)
	switch err = done(err); {
	case err == nil:
		r.cfg.Feeds.Compacted.Raise(rec.Compacted)
	case errors.Is(err, wire.ErrAway) || wire.Passing(err):
		return syncutil.Pause(ctx, member.AwayRetry)
	}
	return err
}

// linearize waits until everything that was acknowledged before the call is closed for what is needed, and returns a revision that covers it
// and is closed there.
func (r *Reader) linearize(ctx context.Context, f *feed.Feed, ns needs) (int64, error) {
	return r.cover(ctx, f, ns, r.cfg.Clock.StartRead(ctx))
}

// cover is linearize, for everything that was acknowledged before a reading of the clock was started.
func (r *Reader) cover(ctx context.Context, f *feed.Feed, ns needs, reading clock.Reading) (int64, error) {
	target, epoch, err := reading.Wait(ctx)
	if err != nil {
		return 0, err
	}
	return r.reach(ctx, f, ns, target, epoch)
}

// reach waits until a reading of the clock in epoch is closed for what is needed.
func (r *Reader) reach(ctx context.Context, f *feed.Feed, ns needs, target, epoch int64) (int64, error) {
	for wait := lookAgain; ; wait = min(2*wait, lookAgainMost) {
		waiting, cancel := context.WithTimeout(ctx, wait)
		err := r.await(waiting, f, ns, target, epoch)
		cancel()
		if err == nil {
			at := max(ns.closed(f), target) // what needs nothing is closed anywhere
			r.cfg.Feeds.Tell(at)
			return at, nil
		}
		if !unfinished(ctx, err) {
			return 0, err
		}
		// A clock that was rebuilt may never reach a reading of its predecessor.
		within := lookAgain
		if r.cfg.Clock.Epoch() != epoch { // it takes another reading, mostly, however slow the coordinator is
			within = wait
		}
		again, cancel := context.WithTimeout(ctx, within)
		if now, e, err := r.cfg.Clock.Read(again); err == nil && e != epoch {
			target, epoch = now, e
		}
		cancel()
	}
}

// headerRevision is the revision that an answer's header carries. It may still be found out while the answer is read.
type headerRevision func(ctx context.Context) (int64, error)

// readRevision finds what a range request is served at, and the revision that its header carries.
func (r *Reader) readRevision(ctx context.Context, f *feed.Feed, req *pb.RangeRequest) (when moment, header headerRevision, err error) {
	if req.Serializable {
		at, header, err := r.serializableRevision(ctx, f, req)
		return moment{at: at}, header, err
	}
	ns := r.needsOf(keyspace.RangeOf(req.Key, req.RangeEnd))
	if req.Revision > 0 && req.Revision <= ns.closed(f) {
		if err := r.checkRevision(ctx, f, ns, req.Revision); err != nil {
			return moment{}, nil, Asked(err, true)
		}
		return moment{at: req.Revision}, r.revisionBeside(ctx, f, ns, req), nil
	}
	w, err := r.linearize(ctx, f, ns)
	if err != nil {
		return moment{}, nil, err
	}
	at := w
	if req.Revision > 0 {
		if err := r.checkRevision(ctx, f, ns, req.Revision); err != nil {
			return moment{}, nil, Asked(err, true)
		}
		at = req.Revision
	}
	return moment{at: at}, constant(max(w, at)), nil
}

// revisionBeside reads the clock while a range is read at a closed revision: only the header depends on the answer, and whether
// somebody has compacted that revision by now.
func (r *Reader) revisionBeside(ctx context.Context, f *feed.Feed, ns needs, req *pb.RangeRequest) headerRevision {
	reading := r.cfg.Clock.StartRead(ctx)
	return func(ctx context.Context) (int64, error) {
		w, err := r.cover(ctx, f, ns, reading)
		if err != nil {
			return 0, err
		}
		return w, Asked(r.checkRevision(ctx, f, ns, req.Revision), true)
	}
}

// checkRevision accepts a revision that can be read: not compacted, not in the future. It returns when it is closed for what is needed.
func (r *Reader) checkRevision(ctx context.Context, f *feed.Feed, ns needs, rev int64) error {
	if rev < 0 || rev < r.cfg.Feeds.Compacted.Load() {
		return rpctypes.ErrGRPCCompacted
	}
	if rev <= ns.closed(f) {
		r.cfg.Feeds.Tell(rev) // it may be closed for the range alone
		return nil
	}
	w, err := r.linearize(ctx, f, ns)
	if err == nil && rev > w {
		err = rpctypes.ErrGRPCFutureRev
	}
	return err
}

// compactAfter is how long a compaction waits for the closed revision if it need not.
const compactAfter = 250 * time.Millisecond

// RevisionFor returns a closed revision that is present when Compact(rev) is called. One that is known to be there already may be
// compacted while the closed revision is held up: a member may just need the space.
func (r *Reader) RevisionFor(ctx context.Context, f *feed.Feed, rev int64) (int64, error) {
	if rev > f.Log.Closed() {
		return r.linearize(ctx, f, r.everything())
	}
	wait, cancel := context.WithTimeout(ctx, compactAfter)
	defer cancel()
	at, err := r.linearize(wait, f, r.everything())
	if unfinished(ctx, err) {
		return f.Log.Closed(), nil
	}
	return at, err
}

// headerWithin is how long an answer waits for its header at most.
const headerWithin = time.Second

// StartHeader begins to find a header that covers everything acknowledged before the call, by any process. The caller does something meanwhile that is not
// to fail for its header: where that cannot be had within a second, as while the clock is in the hands of a process that has died, and a member
// is away as well, it covers what this process's clients were told.
func (r *Reader) StartHeader(ctx context.Context) (header func(ctx context.Context) *pb.ResponseHeader) {
	reading := r.cfg.Clock.StartRead(ctx)
	return func(ctx context.Context) *pb.ResponseHeader {
		ctx, cancel := context.WithTimeout(ctx, headerWithin)
		defer cancel()
		f, err := r.cfg.Feeds.Wait(ctx)
		if err != nil {
			return r.cfg.Feeds.KnownHeader()
		}
		h := r.cfg.Feeds.Header()
		if h.Revision, err = r.cover(ctx, f, nil, reading); err != nil {
			return r.cfg.Feeds.KnownHeader()
		}
		return h
	}
}

// Settle waits until everything acknowledged before the call is closed, on all members.
func (r *Reader) Settle(ctx context.Context) error {
	return r.Serve(ctx, func(f *feed.Feed) error {
		_, err := r.linearize(ctx, f, r.everything())
		return err
	})
}
