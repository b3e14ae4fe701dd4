package member

import (
	"context"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/history"
)

// scanRevisions is how many member revisions one request reads; see
// history.Member.Manifests.
const scanRevisions = 16

// DeletesAfter returns the deletes that closely follow a member revision, before any
// stamp above rev, and the member revision of the last one.
func (m *Member) DeletesAfter(ctx context.Context, after, rev int64) (deleted []format.Name, last int64, err error) {
	newest, err := RetryTransient(ctx, m.Revision)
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
			if names := deletesOf(marks); len(names) > 0 {
				deleted = append(deleted, names...)
				last = r.Rev
			}
		}
	}
	return deleted, last, nil
}

func deletesOf(marks []format.Mark) (names []format.Name) {
	for _, mark := range marks {
		for _, name := range mark.Names {
			if name.Touch == format.TouchDelete {
				names = append(names, name)
			}
		}
	}
	return names
}
