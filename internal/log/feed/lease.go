package feed

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// This file finds the revision at which a revoked lease lost its last key, if
// another process may have deleted that.

// Grant is one grant of a lease's ID.
type Grant struct{ ID, Number int64 }

// LastDetached returns the last closed revision, from a given one on, that deleted
// or overwrote a key of a grant, or 0. If whole is false, it has searched only the
// later revisions, because the first ones are compacted. No later grant of the ID may
// have existed before from. If a compaction hides whose key the
// last such revision took, LastDetached fails with etcd's ErrTimeout.
//
// In the present period it searches only the members in upTo, each up to the
// revision given there. Earlier periods had other members, so it searches all.
func (f *Feed) LastDetached(ctx context.Context, g Grant, from int64, upTo map[int]int64) (rev int64, whole bool, err error) {
	ctx, cancel := f.cfg.Stopper.WithContext(ctx)
	defer cancel()
	s := &detachSearch{grant: g, from: from}
	for from < f.cfg.Period.First {
		err := f.At(ctx, from, func(ctx context.Context, past *View) error {
			last, all := past.Log.Closed(), map[int]int64{}
			for i := range past.Members {
				if !past.isCut(i) {
					all[i] = last
				}
			}
			err := s.searchMembers(ctx, past, from, all)
			if err == nil {
				from = last + 1
			}
			return err
		})
		if errors.Is(err, rpctypes.ErrGRPCCompacted) {
			s.compacted.Store(true)
			from = max(from+1, f.cfg.Feeds.Compacted.Load())
		} else if err != nil {
			return 0, false, f.OrEnd(err)
		}
	}
	err = s.searchMembers(ctx, f.view, max(from, f.cfg.Period.First+1), upTo) // The first revision has no event.
	if err == nil && s.doubtful.Load() > s.last.Load() {
		return 0, false, rpctypes.ErrGRPCTimeout
	}
	return s.last.Load(), !s.compacted.Load(), f.OrEnd(err)
}

// detachSearch is one call of LastDetached.
type detachSearch struct {
	grant     Grant
	from      int64
	last      syncutil.Watermark // the highest revision that took a key of the grant
	doubtful  syncutil.Watermark // the highest that may have
	compacted atomic.Bool        // some revisions could not be searched
}

func (s *detachSearch) searchMembers(ctx context.Context, v *View, from int64, upTo map[int]int64) error {
	members, closed := slices.Collect(maps.Keys(upTo)), v.Log.Closed()
	return syncutil.FanOut(ctx, len(members), func(ctx context.Context, i int) error {
		q := detachQuery{lease: s.grant.ID, from: from, to: min(upTo[members[i]], closed)}
		if q.from > q.to {
			return nil
		}
		answer, err := v.detached(ctx, members[i], q)
		if err != nil {
			return err
		}
		if answer.compacted {
			s.compacted.Store(true)
		}
		return s.keepLastOwn(ctx, v.Members[members[i]].History(), answer.found)
	})
}

// keepLastOwn records the last of a member's detachments that is not of a later grant.
// An event names only the lease's ID. But a member keeps a grant's record until it has
// no key of it, and attaches no key of the next grant before. So the search ends where
// that record was deleted.
func (s *detachSearch) keepLastOwn(ctx context.Context, m history.Member, found []detachment) error {
	for _, d := range slices.Backward(found) {
		if d.attached < s.from { // No later grant existed then.
			s.last.Raise(d.rev)
			return nil
		}
		kv, err := m.Point(ctx, d.memberRev, format.LeaseKey(s.grant.ID))
		if errors.As(err, new(*history.MemberCompactedError)) {
			s.doubtful.Raise(d.rev)
			return nil
		}
		if err != nil {
			return err
		}
		if rec, err := format.ParseLease(kv.GetValue()); err == nil && rec.Grant == s.grant.Number {
			s.last.Raise(d.rev)
			return nil
		}
	}
	return nil
}

// detachQuery asks where a lease has lost keys on one member, in the revisions
// [from, to].
type detachQuery struct{ lease, from, to int64 }

// detachAnswer is the answer to a detachQuery.
type detachAnswer struct {
	found     []detachment // in order
	compacted bool         // some of the revisions could not be searched
}

// detachment is a write that took one or more keys from a lease.
type detachment struct {
	rev, memberRev int64
	attached       int64 // the revision that put one of those keys
}

// collect adds an event to the answer if the query asks for it.
func (a *detachAnswer) collect(q detachQuery, e *mergedlog.Event) {
	known := len(a.found) > 0 && a.found[len(a.found)-1].rev >= e.Rev
	if !known && e.PrevKv.GetLease() == q.lease && q.from <= e.Rev && e.Rev <= q.to {
		a.found = append(a.found, detachment{rev: e.Rev, memberRev: e.MemberRev, attached: e.PrevKv.ModRevision})
	}
}

// detached answers a query from the log if that lacks few values, and otherwise
// from the member's history.
func (v *View) detached(ctx context.Context, member int, q detachQuery) (answer detachAnswer, err error) {
	evs, _, err := v.Log.Since(q.from, 0)
	evs = slices.DeleteFunc(evs, func(e *mergedlog.Event) bool { return e.Member != member || e.Rev > q.to })
	if err != nil || countUnread(evs, everything) > maxUnread {
		return v.detachReplays[member].Do(ctx, q)
	}
	evs, err = v.history.Fill(ctx, evs, everything)
	if errors.As(err, new(*history.CompactedError)) { // A replay searches what is left.
		return v.detachReplays[member].Do(ctx, q)
	}
	for _, e := range evs {
		answer.collect(q, e)
	}
	return answer, err
}

// detachReplays replays one member's history for one set of queries at a time. The
// calls of Revoke that have waited for a member all search when it returns.
type detachReplays = syncutil.Batcher[detachQuery, detachAnswer]

const (
	maxDetachQueries = 1 << 12
	// detachReplayTimeout ends a shared replay, whose callers may all have left.
	detachReplayTimeout = 10 * time.Minute
)

func (v *View) newDetachReplays(member int) *detachReplays {
	return syncutil.NewBatcher(syncutil.BatcherConfig[detachQuery, detachAnswer]{
		Stopper:     v.stopper,
		Timeout:     detachReplayTimeout,
		MaxInFlight: 1,
		MaxCalls:    maxDetachQueries,
		SendBatch: func(ctx context.Context, qs []detachQuery) ([]detachAnswer, error) {
			return v.replayDetached(ctx, member, qs)
		},
		SendOne: func(ctx context.Context, q detachQuery) (detachAnswer, error) {
			answers, err := v.replayDetached(ctx, member, []detachQuery{q})
			return answers[0], err
		},
	})
}

// replayDetached answers queries with one replay of a member. It skips what is compacted.
func (v *View) replayDetached(ctx context.Context, member int, qs []detachQuery) ([]detachAnswer, error) {
	from, to := qs[0].from, qs[0].to
	byLease := map[int64][]int{}
	for i, q := range qs {
		from, to = min(from, q.from), max(to, q.to)
		byLease[q.lease] = append(byLease[q.lease], i)
	}
	answers := make([]detachAnswer, len(qs))
	for {
		err := v.history.ReplayMember(ctx, member, from, to, func(evs []*mergedlog.Event) error {
			for _, e := range evs {
				for _, i := range byLease[e.PrevKv.GetLease()] {
					answers[i].collect(qs[i], e)
				}
			}
			return nil
		})
		compacted, ok := errors.AsType[*history.CompactedError](err)
		if !ok {
			return answers, err
		}
		from = max(from+1, compacted.Rev)
		for i, q := range qs {
			answers[i].compacted = q.from < from
		}
	}
}
