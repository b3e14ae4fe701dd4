package importer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/snapshot"
	"github.com/metaetcd/metaetcd/internal/format"
)

// cutAt returns the sources' position at cutover, given the meta cluster's
// first revision.
func (j *job) cutAt(begin int64) position {
	if len(j.Prefixed) > 0 {
		return j.filling.Cuts
	}
	return position{begin - 1 - j.Bump}
}

// checkNothingMissed fails if the source was written to after cutover, because
// the meta cluster lacks those writes. Without CutOver, later writes are
// ignored.
func (j *job) checkNothingMissed(ctx context.Context, begin int64) error {
	if j.CutOver == nil {
		return nil
	}
	cut := j.cutAt(begin)
	if len(cut) != len(j.sources.list) {
		return fmt.Errorf("%w: the import record has %v for %d sources", format.ErrMalformed, cut, len(j.sources.list))
	}
	missed, err := j.missed(ctx, cut)
	if errors.Is(err, rpctypes.ErrCompacted) {
		missed, err = "the changes have been compacted", nil
	}
	if err != nil || missed == "" {
		return err
	}
	return fmt.Errorf("the source has changed since it was cut over at %v, and the meta cluster lacks the change: %s. "+
		"If no client has switched yet, wipe the members and the coordinator, and import again. To ignore the later writes, run it without --follow", cut, missed)
}

// missed describes a write to a source after since, or returns "" if there is
// none. A deletion by the end of a lease does not count, because the lease also
// expires in the meta cluster. Nor does a write to a key that is not imported.
func (j *job) missed(ctx context.Context, since position) (string, error) {
	for i, revision := range since {
		if missed, err := j.missedOn(ctx, j.sources.list[i], revision); missed != "" || err != nil {
			return missed, err
		}
	}
	return "", nil
}

func (j *job) missedOn(ctx context.Context, s *source, since int64) (string, error) {
	now, err := s.revision(ctx)
	switch {
	case err != nil || now == since:
		return "", err
	case now < since:
		return "", fmt.Errorf("%v was rolled back from revision %d to %d", s, since, now)
	}
	if _, err := j.checkReserved(ctx, s); err != nil {
		return "", err
	}
	missed, complete, err := s.missedInEvents(ctx, since, now)
	if err != nil || complete {
		return missed, err
	}
	return s.missedInKeys(ctx, since, now)
}

// missedInEvents is the fast way to find a missed write, as it reads only the
// changes. Its result is complete if it has found a write, or has seen events
// of every revision up to now. It trusts nothing else that the watch says.
func (s *source) missedInEvents(ctx context.Context, since, now int64) (missed string, complete bool, err error) {
	watch, stop := s.watchSince(ctx, since)
	defer stop()
	ended := endedLeases{}
	silence := time.NewTimer(idleTime)
	defer silence.Stop()
	for since < now {
		select {
		case resp, open := <-watch:
			if !open { // also after an error
				return "", false, nil
			}
			for _, e := range resp.Events {
				if e.Kv.ModRevision > since+1 {
					return "", false, nil
				}
				supplied, err := s.changes(e)
				expired := false
				if supplied && e.Type == clientv3.EventTypeDelete {
					expired, err = ended.has(ctx, s.Source, e.PrevKv.GetLease())
				}
				if err != nil {
					return "", false, err
				}
				if supplied && !expired {
					return fmt.Sprintf("%s of the key %.200q at revision %d",
						e.Type, e.Kv.Key, e.Kv.ModRevision), true, nil
				}
				since = e.Kv.ModRevision
				silence.Reset(idleTime)
			}
		case <-silence.C:
			return "", false, nil
		}
	}
	return "", true, nil
}

// missedInKeys finds a missed write by comparing the source's keys at since
// with those at now.
func (s *source) missedInKeys(ctx context.Context, since, now int64) (string, error) {
	// The older keys are read whole, because a key-only read omits the leases.
	before, stopBefore := newCursor(s.pairs(ctx, since))
	defer stopBefore()
	after, stopAfter := newCursor(s.pairs(ctx, now, clientv3.WithKeysOnly()))
	defer stopAfter()
	ended := endedLeases{}
	for ; ; before.next() {
		switch err := errors.Join(before.err, after.err); {
		case err != nil:
			return "", err
		case after.kv.GetModRevision() > since:
			return fmt.Sprintf("%s of the key %.200q at revision %d",
				mvccpb.Event_PUT, after.kv.Key, after.kv.ModRevision), nil
		case before.kv == nil:
			return "", nil
		case bytes.Equal(before.kv.Key, after.kv.GetKey()):
			after.next()
		default:
			expired, err := ended.has(ctx, s.Source, before.kv.Lease)
			if err != nil {
				return "", err
			}
			if !expired {
				return fmt.Sprintf("%s of the key %.200q", mvccpb.Event_DELETE, before.kv.Key), nil
			}
		}
	}
}

// endedLeases caches whether leases of the source have ended.
type endedLeases map[int64]bool

// has reports whether id names a lease that has ended.
func (e endedLeases) has(ctx context.Context, source snapshot.Source, id int64) (bool, error) {
	if _, known := e[id]; !known && id != 0 {
		left, err := source.TimeToLive(ctx, clientv3.LeaseID(id))
		if err != nil {
			return false, fmt.Errorf("reading the source's lease %x: %w", id, err)
		}
		e[id] = left.TTL < 0
	}
	return e[id], nil
}
