package feed

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file lets concurrent lease revocations share one replay of a member's history. Each searches
// that history for its detachments: the writes that deleted or overwrote a key of its lease. When
// an unavailable member returns, the calls that have waited for it search one after another. To
// avoid a replay for each, a replay collects the detachments of every call in progress, whether or
// not that call has asked for them yet.

// Revokes holds a process's lease revocations (calls of clientv3.Lease.Revoke) that are in
// progress. The zero value is ready to use. It is safe for concurrent use.
type Revokes struct {
	mu    sync.Mutex // mu guards rs.calls, and the field Revoke.replayed of each call.
	calls map[*Revoke]struct{}
}

// Revoke is a lease revocation in progress, which may have to search the members' histories for the
// revision that deleted the lease's last key. See Feed.LastDetached.
type Revoke struct {
	lease    int64
	before   int64 // the call searches only the revisions above this one
	replayed map[*detachReplays]replayed
}

// replayed is what the replays of one member's history, in one period, have found so far for a
// Revoke.
type replayed struct {
	found     detachments
	to        int64 // the last revision that the replays have covered
	compacted int64 // the revisions below this one could not be searched
}

// Begin registers a revocation of the lease, so that replays of the members' histories also search
// for the deletes of its keys, in the revisions above before. The caller must call End.
func (rs *Revokes) Begin(lease, before int64) *Revoke {
	r := &Revoke{lease: lease, before: before, replayed: map[*detachReplays]replayed{}}
	if lease == 0 { // Do not register the ID 0. No lease has it, and it would match every write without a lease.
		return r
	}
	rs.mu.Lock()
	defer rs.mu.Unlock()
	if rs.calls == nil {
		rs.calls = map[*Revoke]struct{}{}
	}
	rs.calls[r] = struct{}{}
	return r
}

// End unregisters a revocation that Begin has returned.
func (rs *Revokes) End(r *Revoke) {
	rs.mu.Lock()
	defer rs.mu.Unlock()
	delete(rs.calls, r)
}

// detachReplays searches one member's history, in one period, for the writes that deleted or
// overwrote keys of the leases that are being revoked. It runs one replay at a time.
type detachReplays struct {
	revokes *Revokes
	history *history.History
	member  int
	first   int64 // the period's first revision, which has no event
	// upTo runs the replays, and lets concurrent callers share one. Each request is the revision up
	// to which the replay must read.
	upTo *syncutil.Batcher[int64, struct{}]
}

const (
	maxDetachQueries = 1 << 12
	// detachReplayTimeout limits a shared replay, which keeps running even if all its callers have
	// left.
	detachReplayTimeout = 10 * time.Minute
)

func (c *Config) newDetachReplays(h *history.History, member int, first int64) *detachReplays {
	d := &detachReplays{revokes: &c.Feeds.Revokes, history: h, member: member, first: first}
	d.upTo = syncutil.NewBatcher(syncutil.BatcherConfig[int64, struct{}]{
		Stopper:     c.Stopper,
		Timeout:     detachReplayTimeout,
		MaxInFlight: 1,
		MaxCalls:    maxDetachQueries,
		SendBatch: func(ctx context.Context, revs []int64) ([]struct{}, error) {
			return make([]struct{}, len(revs)), d.replay(ctx, slices.Max(revs))
		},
		SendOne: func(ctx context.Context, rev int64) (struct{}, error) { return struct{}{}, d.replay(ctx, rev) },
	})
	return d
}

// answer waits until a shared replay has read the member's history up to q.to, and returns what the
// replays have found for q.
func (d *detachReplays) answer(ctx context.Context, q detachQuery) (detachAnswer, error) {
	// Use Start and Wait instead of Batcher.Do. Do would cancel the replay when ctx ends, and so
	// lose what the replay has found for the other calls.
	call := d.upTo.NewCall(ctx, q.to)
	d.upTo.Start([]*syncutil.Call[int64, struct{}]{call})
	if _, err := d.upTo.Wait(ctx, call); err != nil {
		return detachAnswer{}, err
	}
	d.revokes.mu.Lock()
	defer d.revokes.mu.Unlock()
	has := q.revoke.replayed[d]
	outside := func(found detachment) bool { return !q.covers(found.rev) }
	return detachAnswer{found: slices.DeleteFunc(slices.Clone(has.found), outside), compacted: q.from < has.compacted}, nil
}

// replay reads the member's history up to revision to. For each call of Revoke in progress, it
// records the detachments: the writes that deleted or overwrote a key of that call's lease. It
// skips compacted revisions.
func (d *detachReplays) replay(ctx context.Context, to int64) error {
	lacking := d.lacking(to)
	from := to + 1
	byLease := map[int64][]detachQuery{}
	for _, q := range lacking {
		byLease[q.revoke.lease] = append(byLease[q.revoke.lease], q)
		from = min(from, q.from)
	}
	found := map[*Revoke]detachments{}
	for {
		err := d.history.ReplayMember(ctx, d.member, from, to, func(evs []*mergedlog.Event) error {
			for _, e := range evs {
				for _, q := range byLease[e.PrevKv.GetLease()] {
					found[q.revoke] = found[q.revoke].collect(q, e)
				}
			}
			return nil
		})
		if err == nil {
			d.record(lacking, found, from)
			return nil
		}
		compacted, ok := errors.AsType[*history.CompactedError](err)
		if !ok {
			return err
		}
		from = max(from+1, compacted.Rev)
	}
}

// lacking returns a query for each call whose replays have not yet reached revision to.
func (d *detachReplays) lacking(to int64) (queries []detachQuery) {
	d.revokes.mu.Lock()
	defer d.revokes.mu.Unlock()
	for r := range d.revokes.calls {
		if has := max(r.before, d.first, r.replayed[d].to); has < to {
			queries = append(queries, detachQuery{revoke: r, from: has + 1, to: to})
		}
	}
	return queries
}

// record stores a replay's results in the calls. from is the first revision that the replay
// could read, which is above a query's start if revisions were compacted.
func (d *detachReplays) record(queries []detachQuery, found map[*Revoke]detachments, from int64) {
	d.revokes.mu.Lock()
	defer d.revokes.mu.Unlock()
	for _, q := range queries {
		has := q.revoke.replayed[d]
		has.found = append(has.found, found[q.revoke]...)
		has.to = q.to
		if q.from < from {
			has.compacted = from
		}
		q.revoke.replayed[d] = has
	}
}
