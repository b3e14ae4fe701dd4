package feed

import (
	"cmp"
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
// later revisions, because the first ones are compacted.
//
// In the present period it searches only the members in upTo, each up to the
// revision given there. Earlier periods had other members, so it searches all.
func (f *Feed) LastDetached(ctx context.Context, g Grant, from int64, upTo map[int]int64) (rev int64, whole bool, err error) {
	ctx, cancel := f.cfg.Stopper.WithContext(ctx)
	defer cancel()
	s := &detachSearch{grant: g}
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
	return s.last.Load(), !s.compacted.Load(), f.OrEnd(err)
}

// detachSearch is one call of LastDetached.
type detachSearch struct {
	grant     Grant
	last      syncutil.Watermark // the highest revision found
	compacted atomic.Bool        // some revisions could not be searched
}

func (s *detachSearch) searchMembers(ctx context.Context, v *View, from int64, upTo map[int]int64) error {
	members, closed := slices.Collect(maps.Keys(upTo)), v.Log.Closed()
	return syncutil.FanOut(ctx, len(members), func(ctx context.Context, i int) error {
		q := detachQuery{lease: s.grant.ID, from: from, to: min(upTo[members[i]], closed)}
		for q.from <= q.to {
			found, err := v.detached(ctx, members[i], q)
			if err == nil {
				return s.keepOwn(ctx, v.Members[members[i]].History(), found)
			}
			compacted, ok := errors.AsType[*history.CompactedError](err)
			if !ok {
				return err
			}
			s.compacted.Store(true)
			q.from = max(q.from+1, compacted.Rev)
		}
		return nil
	})
}

// keepOwn records the last of a member's detachments that belongs to the grant.
// An event names only the lease's ID, which may have been granted again. But a
// member keeps a grant's record until it has no key of it, and attaches no key of
// the next grant before. So the search ends where that record was deleted, and a
// bisection finds the place.
func (s *detachSearch) keepOwn(ctx context.Context, m history.Member, found []detachment) error {
	slices.SortFunc(found, func(a, b detachment) int { return cmp.Compare(a.memberRev, b.memberRev) })
	for len(found) > 0 {
		mid := len(found) / 2
		kv, err := m.Point(ctx, found[mid].memberRev, format.LeaseKey(s.grant.ID))
		if errors.As(err, new(*history.MemberCompactedError)) {
			s.compacted.Store(true)
			found = found[mid+1:]
			continue
		}
		if err != nil {
			return err
		}
		if rec, err := format.ParseLease(kv.GetValue()); err != nil || rec.Grant != s.grant.Number {
			found = found[:mid]
			continue
		}
		for _, d := range found[:mid+1] {
			s.last.Raise(d.rev)
		}
		found = found[mid+1:]
	}
	return nil
}

// detachQuery asks where a lease has lost keys on one member, in the revisions
// [from, to].
type detachQuery struct{ lease, from, to int64 }

// detachment is a write that took one or more keys from a lease.
type detachment struct{ rev, memberRev int64 }

// collect appends an event to found if the query asks for it.
func (q detachQuery) collect(found []detachment, e *mergedlog.Event) []detachment {
	d := detachment{e.Rev, e.MemberRev}
	repeated := len(found) > 0 && found[len(found)-1] == d
	if repeated || e.PrevKv.GetLease() != q.lease || e.Rev < q.from || e.Rev > q.to {
		return found
	}
	return append(found, d)
}

// detached answers a query from the log if that lacks few values, and otherwise
// from the member's history.
func (v *View) detached(ctx context.Context, member int, q detachQuery) (found []detachment, err error) {
	evs, _, err := v.Log.Since(q.from, 0)
	evs = slices.DeleteFunc(evs, func(e *mergedlog.Event) bool { return e.Member != member || e.Rev > q.to })
	if err != nil || countUnread(evs, everything) > maxUnread {
		return v.detachReplays[member].Do(ctx, q)
	}
	evs, err = v.history.Fill(ctx, evs, everything)
	for _, e := range evs {
		found = q.collect(found, e)
	}
	return found, err
}

// detachReplays replays one member's history for one set of queries at a time. The
// calls of Revoke that have waited for a member all search when it returns.
type detachReplays = syncutil.Batcher[detachQuery, []detachment]

const (
	maxDetachQueries = 1 << 12
	// detachReplayTimeout ends a shared replay, whose callers may all have left.
	detachReplayTimeout = 10 * time.Minute
)

func (v *View) newDetachReplays(member int) *detachReplays {
	replay := func(ctx context.Context, qs []detachQuery) ([][]detachment, error) {
		from, to := qs[0].from, qs[0].to
		byLease := map[int64][]int{}
		for i, q := range qs {
			from, to = min(from, q.from), max(to, q.to)
			byLease[q.lease] = append(byLease[q.lease], i)
		}
		found := make([][]detachment, len(qs))
		err := v.history.ReplayMember(ctx, member, from, to, func(evs []*mergedlog.Event) error {
			for _, e := range evs {
				for _, i := range byLease[e.PrevKv.GetLease()] {
					found[i] = qs[i].collect(found[i], e)
				}
			}
			return nil
		})
		return found, err
	}
	return syncutil.NewBatcher(syncutil.BatcherConfig[detachQuery, []detachment]{
		Stopper:     v.stopper,
		Timeout:     detachReplayTimeout,
		MaxInFlight: 1,
		MaxCalls:    maxDetachQueries,
		SendBatch:   replay,
		SendOne: func(ctx context.Context, q detachQuery) ([]detachment, error) {
			found, err := replay(ctx, []detachQuery{q})
			return found[0], err
		},
	})
}
