package feed

import (
	"context"
	"errors"
	"slices"

	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// LastDetached returns the last closed revision, from a given one on, that deleted
// or overwrote a key of a lease, or 0. If whole is false, it has searched only the
// later revisions, because the first ones are compacted.
func (f *Feed) LastDetached(ctx context.Context, lease, from int64) (rev int64, whole bool, err error) {
	detaches := func(e *mergedlog.Event) bool { return e.PrevKv.GetLease() == lease }
	for whole = true; ; whole = false {
		err := f.Replay(ctx, everything, from, f.Log.Closed(), func(evs []*mergedlog.Event) error {
			if slices.ContainsFunc(evs, detaches) {
				rev = evs[0].Rev
			}
			return nil
		})
		compacted, ok := errors.AsType[*history.CompactedError](err)
		if !ok {
			return rev, whole, f.OrEnd(err)
		}
		from = max(from+1, compacted.Rev)
	}
}
