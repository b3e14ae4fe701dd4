package member

import (
	"context"
	"errors"

	"github.com/metaetcd/metaetcd/internal/log/history"
)

// HighestStamp returns the highest stamp that had reached the member by its
// revision rev; see history.Highest. If rev is compacted, it uses the current
// revision, whose stamp is at least as high.
func (m *Member) HighestStamp(ctx context.Context, rev int64) (int64, error) {
	for {
		stamp, err := history.Highest(ctx, history.NewMember(m.KV, nil, nil), rev)
		if !errors.As(err, new(*history.MemberCompactedError)) {
			return stamp, err
		}
		if rev, err = m.Revision(ctx); err != nil {
			return 0, err
		}
	}
}
