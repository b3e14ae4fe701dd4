package member

import (
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/history"
)

// HighestStamp returns the highest stamp that had reached the member by its
// revision rev, at which the caller has read clock; see history.Highest. If rev
// is compacted, it uses the current revision, whose stamp is at least as high.
func (m *Member) HighestStamp(ctx context.Context, rev int64, clock format.ClockRecord) (int64, error) {
	for {
		stamp, err := m.highest.At(ctx, rev, clock)
		if !errors.As(err, new(*history.MemberCompactedError)) {
			return stamp, err
		}
		resp, err := m.rangeLinearizable(ctx, &pb.RangeRequest{Key: []byte(format.KeyClock)})
		if err != nil {
			return 0, err
		}
		if len(resp.Kvs) == 0 {
			return 0, fmt.Errorf("%w: the member has no clock record", format.ErrMalformed)
		}
		rev = resp.Header.GetRevision()
		if clock, err = format.ParseClock(resp.Kvs[0].Value); err != nil {
			return 0, err
		}
	}
}
