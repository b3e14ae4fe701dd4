package read

import (
	"context"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/feed"
	"github.com/metaetcd/metaetcd/internal/keyrange"
	"github.com/metaetcd/metaetcd/internal/record"
	"github.com/metaetcd/metaetcd/internal/snapshot"
)

// headed gives an answer its header.
func (r *Reader) headed(resp *pb.RangeResponse, rev int64) *pb.RangeResponse {
	resp.Header = r.cfg.Feeds.Header()
	resp.Header.Revision = rev
	return resp
}

// readPresent serves a linearizable read at no particular revision. It reads at the revision that is closed already while the clock is asked, if
// it expects that to be enough: everything that was acknowledged before the call is at or below what the clock says.
func (r *Reader) readPresent(ctx context.Context, f *feed.Feed, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	ns := r.needsOf(keyrange.Of(req.Key, req.RangeEnd))
	if resp, err := r.readHeld(ctx, f, ns, req); resp != nil || err != nil {
		return resp, err
	}
	early, resp := ns.closed(f), (*pb.RangeResponse)(nil)
	guessed := early >= r.cfg.Feeds.Told() && r.enough(req, early)
	reading := r.cfg.Clock.StartRead(ctx)
	if guessed {
		resp, _ = r.rangeAt(ctx, f, req, moment{at: early})
	}
	target, epoch, err := reading.Wait(ctx)
	if err != nil {
		return nil, err
	}
	if guessed {
		r.guesses.was(target <= early)
	}
	if resp != nil && target <= early {
		r.cfg.Feeds.Tell(early)
		return r.headed(resp, early), nil
	}
	return r.readFrom(ctx, f, ns, req, target, epoch)
}

// readFrom serves a read when a reading of the clock in epoch is closed for it.
func (r *Reader) readFrom(ctx context.Context, f *feed.Feed, ns needs, req *pb.RangeRequest, target, epoch int64) (*pb.RangeResponse, error) {
	at, err := r.reach(ctx, f, ns, target, epoch)
	if err != nil {
		return nil, err
	}
	resp, err := r.rangeAt(ctx, f, req, moment{at: at})
	if err != nil {
		return nil, err
	}
	return r.headed(resp, at), nil
}

// enough reports whether a read at a closed revision is worth its requests before the clock has answered. For a key, it mostly is; a list is read early only
// where this process holds the clock, and has not counted further.
func (r *Reader) enough(req *pb.RangeRequest, closed int64) bool {
	if len(req.RangeEnd) == 0 {
		return r.guesses.worthIt()
	}
	return r.last(closed)
}

// readHeld serves a linearizable read of one key by one request, where this process holds the clock: everything
// that was acknowledged has a stamp that it has counted, unless somebody has ended its hold. The answer proves that nobody has. Neither answer nor error: the usual way will do.
func (r *Reader) readHeld(ctx context.Context, f *feed.Feed, ns needs, req *pb.RangeRequest) (*pb.RangeResponse, error) {
	n, held := r.cfg.Clock.Counted()
	if !held || len(req.RangeEnd) > 0 || len(ns) != 1 || req.KeysOnly || req.CountOnly {
		return nil, nil
	}
	at := ns.closed(f)
	if at < n.Now {
		return r.readBeside(ctx, f, ns, req, n, at)
	}
	m := r.cfg.Members[ns[0].members[0]]
	found, err := m.ReadPresent(ctx, &pb.RangeRequest{Key: req.Key})
	if err != nil {
		return nil, nil //nolint:nilerr // the usual way waits for the member
	}
	// It tells where the member was after the call began, and up to there the member's stream has shown no later epoch.
	if !r.streamReaches(ctx, f, m.Index, found.Header.GetRevision()) {
		return nil, nil
	}
	resp := asOf(req, found, at)
	if resp == nil || len(found.Kvs) == 0 && !r.last(at) { // it may have been put, or deleted, later
		if resp, err = r.rangeAt(ctx, f, req, moment{at: at}); err != nil {
			return nil, err
		}
	}
	if f.Log.Epoch() != n.Epoch {
		return nil, nil
	}
	r.cfg.Feeds.Tell(at)
	return r.headed(resp, at), nil
}

// streamLag limits how long a get waits for the stream that proves the held
// clock. After that the get reads the clock instead.
const streamLag = 20 * time.Millisecond

// streamReaches reports whether a member's stream reaches one of the member's
// revisions within streamLag.
func (r *Reader) streamReaches(ctx context.Context, f *feed.Feed, member int, rev int64) bool {
	if f.Log.Position(member).Rev >= rev { // else it needs no timer
		return true
	}
	waiting, cancel := context.WithTimeout(ctx, streamLag)
	defer cancel()
	return f.Log.WaitReached(waiting, member, rev) == nil
}

// last reports whether this process holds the clock, and has counted no further.
func (r *Reader) last(rev int64) bool {
	n, held := r.cfg.Clock.Counted()
	return held && n.Now <= rev
}

// asOf answers a read of one key at a revision with what its member held later. nil: the key was put in between.
func asOf(req *pb.RangeRequest, found *pb.RangeResponse, rev int64) *pb.RangeResponse {
	for _, kv := range found.Kvs {
		if record.ToUser(kv) != nil || kv.ModRevision > rev {
			return nil
		}
	}
	resp, err := snapshot.Select(req, []snapshot.Part{{Kvs: found.Kvs, Count: found.Count}})
	if err != nil {
		return nil
	}
	return resp
}

// guesses decides whether reads are worth a request that may be for nothing. The zero value is ready to use.
type guesses struct{ rest atomic.Int32 }

// guessRest is how many reads do not guess after a guess was wrong.
const guessRest = 32

func (g *guesses) worthIt() bool { return g.rest.Load() <= 0 || g.rest.Add(-1) < 0 }

func (g *guesses) was(right bool) {
	if !right {
		g.rest.Store(guessRest)
	}
}
