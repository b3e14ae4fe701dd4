package read

import (
	"context"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/lease"
	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// leaseSearch implements lease.Search. It searches the members' events for the revision at which
// a revoked lease lost its last key, which is the revision that Revoke must return.
type leaseSearch struct {
	reader *Reader
	call   *feed.Revoke
	before int64 // The search covers only the revisions above this one.
	// known is the highest revision that this process's callers may have seen when the search
	// began. If the process deleted keys of the lease before a change of the topology replaced its
	// engine, it did so at or below this revision.
	known int64
}

// BeginLeaseSearch prepares to find the revision at which the lease id loses its last key. The
// search covers only the revisions above before. The caller must close the search.
func (r *Reader) BeginLeaseSearch(id, before int64) lease.Search {
	return &leaseSearch{reader: r, call: r.cfg.Feeds.Revokes.Begin(id, before), before: before, known: r.cfg.Feeds.Known()}
}

func (s *leaseSearch) Close() { s.reader.cfg.Feeds.Revokes.End(s.call) }

// LeaseEnd returns the revision at which a revoked lease lost its last key, whichever
// process deleted it. If the lease had no key left to delete, LeaseEnd returns a
// revision at which the lease had no keys, and which is at least s.before. The result
// is never the revision of a write under a later grant of the same lease ID.
//
// If a compaction has removed the answer, LeaseEnd fails with ErrTimeout, as etcd does
// when it has lost track of a request that may have been applied. It does not guess a
// revision, because a wrong guess would claim that the keys still existed after writes
// that in fact followed their deletion.
func (s *leaseSearch) LeaseEnd(ctx context.Context, revoked lease.Revocation) (int64, error) {
	r := s.reader
	before := s.before
	if len(revoked.Unsettled) == 0 {
		before = max(before, s.known)
	}
	rev := revoked.Rev
	whole := true // whole stays true unless a compaction has hidden some of the searched revisions.
	// search raises rev to the last revision at which the lease lost a key on one of the members in
	// upTo. upTo maps a member's index to the highest revision to search there.
	search := func(upTo map[int]int64) error {
		return r.Serve(ctx, func(f *feed.Feed) error {
			if _, err := r.linearize(ctx, f, r.allKeys()); err != nil {
				return err
			}
			found, all, err := f.LastDetached(ctx, s.call, revoked.Grant, max(before, rev)+1, upTo)
			if err == nil {
				rev = max(rev, found)
				whole = all
			}
			return err
		})
	}
	if len(revoked.Unsettled) > 0 {
		if err := search(revoked.Unsettled); err != nil {
			return 0, err
		}
	}
	var keyless int64
	for _, since := range revoked.KeylessSince {
		keyless = max(keyless, since)
	}
	switch {
	case rev == 0 && !whole:
		return 0, rpctypes.ErrGRPCTimeout
	case rev == 0:
		return max(before, keyless), nil
	// The members in KeylessSince had no key of the lease when it was revoked, but a writer may
	// have detached a key there after rev.
	case rev < keyless:
		err := search(revoked.KeylessSince)
		return rev, err
	}
	return rev, nil
}
