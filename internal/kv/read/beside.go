package read

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// readBeside serves a linearizable read of one key while this process, which holds the clock, has writes to other keys on their way: it does not wait
// until all of them have landed. It answers at the last stamp that was counted when it began, because nothing can land on the key any more at or below
// that. closed is up to where the key is closed. Neither answer nor error: the usual way will do.
//
// Without this route, a get waits for every write in flight, which costs the
// "get and update" rows of tests/bench about a sixth of their throughput.
func (r *Reader) readBeside(ctx context.Context, f *feed.Feed, ns needs, req *pb.RangeRequest, n clock.Count, closed int64) (*pb.RangeResponse, error) {
	unsure, quiet := r.cfg.Commit.Quiet(req.Key) // after the clock: what comes later has a higher stamp
	if !quiet || closed < max(n.Since, unsure) {
		return nil, nil
	}
	m := r.cfg.Members[r.cfg.Ring.MemberOf(req.Key)]
	g, err := m.Glance(ctx, req.Key, r.slotToRead(req.Key, closed))
	if err != nil || g.Epoch != n.Epoch {
		return nil, nil //nolint:nilerr // the usual way waits for the member
	}
	// Nobody has ended the hold. So all that was acknowledged before the call is at or below what was counted.
	if resp := glimpse(g, req, n.Now); resp != nil && r.shown(ctx, f, n) {
		r.cfg.Feeds.Tell(n.Now)
		return r.headed(resp, n.Now), nil
	}
	return r.readFrom(ctx, f, ns, req, n.Now, n.Epoch)
}

// slotToRead is the key's slot, unless a glance can probably do without. The slot tells of parts that are missing, and of deletes: no part is
// missing of what is closed, and a key that is there has its own stamp.
func (r *Reader) slotToRead(key []byte, closed int64) int {
	if s, _ := r.cfg.Cache.PeekOverwritten(key); s.NativeCreate != 0 && closed >= r.cfg.Commit.Crossed() {
		return member.NoSlot
	}
	return r.cfg.Ring.Slot(key)
}

// glimpse is what a glance says of a key as of a revision. nil: it may have changed later, or a part of a transaction may be missing.
func glimpse(g *member.Glance, req *pb.RangeRequest, rev int64) *pb.RangeResponse {
	if g.SeenAbove(rev) || len(g.Lock) > 0 {
		return nil
	}
	return asOf(req, g.Key, rev)
}

// shown waits until some member has shown the last stamp that was counted, or a later one, in the same epoch: if none of them landed, others would read
// less, and the next epoch would give them out again.
func (r *Reader) shown(ctx context.Context, f *feed.Feed, n clock.Count) bool {
	if f.Log.Highest() < n.Now { // else it needs no timer
		waiting, cancel := context.WithTimeout(ctx, lookAgain)
		defer cancel()
		if f.Log.WaitShown(waiting, n.Now) != nil {
			return false
		}
	}
	return f.Log.Epoch() == n.Epoch
}
