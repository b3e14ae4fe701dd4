package read

import (
	"cmp"
	"context"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/log/feed"
)

// LeaseEnd returns the revision at which a revoked lease lost its last key,
// whichever process deleted it, or 0 if it lost none after the revision before.
// known is the revision of some of its deletes, or 0.
//
// If a compaction has removed the answer, LeaseEnd fails as etcd does when it has
// lost track of a request that may have been applied. Any other revision would
// claim that the keys outlived writes that came after them.
func (r *Reader) LeaseEnd(ctx context.Context, lease, before, known int64) (rev int64, err error) {
	whole := false
	err = r.Serve(ctx, func(f *feed.Feed) error {
		_, err := r.linearize(ctx, f, r.allKeys())
		if err == nil {
			rev, whole, err = f.LastDetached(ctx, lease, max(before, known)+1)
		}
		return err
	})
	if rev = cmp.Or(rev, known); err == nil && rev == 0 && !whole {
		err = rpctypes.ErrGRPCTimeout
	}
	return rev, err
}
