package member

import (
	"context"
	"errors"

	"github.com/metaetcd/metaetcd/internal/log/history"
)

// HighestStamp returns the highest stamp that had arrived at the member by one
// of its revisions; see history.Highest. If that revision is compacted, it
// answers for the present one, whose stamp is at least as high.
func (m *Member) HighestStamp(ctx context.Context, rev int64) (int64, error) {
	for {
		stamp, err := history.Highest(ctx, history.Of(m.KV, nil, nil), rev)
		if !errors.As(err, new(*history.MemberCompactedError)) {
			return stamp, err
		}
		if rev, err = m.Revision(ctx); err != nil {
			return 0, err
		}
	}
}
