package importer

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/cluster/wire"
)

// cutAt returns the source's revision at cutover, given the meta cluster's
// first revision.
func (j *job) cutAt(begin int64) int64 { return begin - 1 - j.Bump }

// checkNothingMissed fails if the source was written to after cutover, because
// the meta cluster lacks those writes. Without CutOver, later writes are
// ignored.
func (j *job) checkNothingMissed(ctx context.Context, begin int64) error {
	if j.CutOver == nil {
		return nil
	}
	cut := j.cutAt(begin)
	missed, err := j.missed(ctx, cut)
	if errors.Is(err, errBehind) {
		missed, err = "the changes have been compacted", nil
	}
	if err != nil || missed == "" {
		return err
	}
	return fmt.Errorf("the source has changed since it was cut over at revision %d, and the meta cluster lacks the change: %s. "+
		"If no client has switched yet, wipe the members and the coordinator, and import again. To ignore the later writes, run it without --follow", cut, missed)
}

// missed describes the source's first write after since, or returns "" if there
// is none.
func (j *job) missed(ctx context.Context, since int64) (string, error) {
	now, err := revisionOf(ctx, j.source)
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
	defer cancel()
	watcher := wire.Watcher(j.source)
	defer func() { _ = watcher.Close() }()
	watch, ended := watchSince(ctx, watcher, since), map[int64]bool{}
	poll := time.NewTicker(pollInterval)
	defer poll.Stop()
	for since < now {
		select {
		case resp, open := <-watch:
			if !open {
				return "", errors.Join(errors.New("the source's watch has ended"), ctx.Err())
			}
			if err := watchError(resp); err != nil {
				return "", err
			}
			for _, e := range resp.Events {
				if with, err := j.deletedByLease(ctx, e, ended); err != nil {
					return "", err
				} else if !with {
					return fmt.Sprintf("%s of the key %q at revision %d", e.Type, e.Kv.Key, e.Kv.ModRevision), nil
				}
				since = e.Kv.ModRevision
			}
			if resp.IsProgressNotify() {
				since = max(since, resp.Header.Revision)
			}
		case <-poll.C:
			if err := watcher.RequestProgress(ctx); err != nil {
				return "", fmt.Errorf("asking the source's watch for its progress: %w", err)
			}
		}
	}
	return "", nil
}

// deletedByLease reports whether e is a deletion caused by the end of a lease.
// That is not a missed write, because the lease also expires in the meta
// cluster. ended caches the result by lease.
func (j *job) deletedByLease(ctx context.Context, e *clientv3.Event, ended map[int64]bool) (bool, error) {
	id := e.PrevKv.GetLease()
	if e.Type != clientv3.EventTypeDelete || id == 0 {
		return false, nil
	}
	if _, known := ended[id]; !known {
		left, err := j.source.TimeToLive(ctx, clientv3.LeaseID(id))
		if err != nil {
			return false, fmt.Errorf("reading the source's lease %x: %w", id, err)
		}
		ended[id] = left.TTL < 0
	}
	return ended[id], nil
}
