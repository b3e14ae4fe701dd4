package member

import (
	"context"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// scanRevisions is how many member revisions one request reads; see
// history.Member.Manifests.
const scanRevisions = 16

// DeletesAfter returns the keys of the deletes that closely follow a member revision,
// before any stamp above rev, and the member revision of the last one.
func (m *Member) DeletesAfter(ctx context.Context, after, rev int64) (deleted []keyspace.Range, last int64, err error) {
	newest, err := wire.RetryTransient(ctx, m.Revision)
	if err != nil {
		return nil, 0, err
	}
	past := m.History()
	last = after
	for from := after + 1; from <= min(newest, last+scanRevisions); from += scanRevisions {
		revisions, err := past.Manifests(ctx, from, min(from+scanRevisions-1, newest))
		if err != nil {
			return nil, 0, err
		}
		for _, r := range revisions {
			marks, err := history.MarksOf(r)
			if err != nil || format.HighestStamp(marks) > rev {
				return deleted, last, err
			}
			keys, err := deletedKeys(ctx, past, r.Rev, marks)
			if err != nil {
				return nil, 0, err
			}
			if len(keys) > 0 {
				deleted = append(deleted, keys...)
				last = r.Rev
			}
		}
	}
	return deleted, last, nil
}

// deletedKeys returns what a member revision with the given marks has deleted.
func deletedKeys(ctx context.Context, past history.Member, rev int64, marks []format.Mark) (keys []keyspace.Range, err error) {
	for _, mark := range marks {
		for _, name := range mark.Names {
			if name.Touch != format.TouchDelete {
				continue
			}
			if name.Cut {
				return watchDeletedKeys(ctx, past, rev)
			}
			keys = append(keys, name.Keys())
		}
	}
	return keys, nil
}

// watchDeletedKeys is deletedKeys for a revision whose manifest has shortened names.
func watchDeletedKeys(ctx context.Context, past history.Member, rev int64) (keys []keyspace.Range, err error) {
	err = past.Watch(ctx, rev, false, func(r mergedlog.MemberRevision) (more bool, err error) {
		for _, e := range r.Events {
			if e.Type == mvccpb.Event_DELETE {
				keys = append(keys, keyspace.Range{Key: e.Kv.Key})
			}
		}
		return false, nil
	})
	return keys, err
}
