package history

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// CompactedError means that the requested history has been compacted.
type CompactedError struct {
	Rev int64 // the compacted revision
}

func (e *CompactedError) Error() string {
	return fmt.Sprintf("metaetcd: history below revision %d is compacted", e.Rev)
}

// compactedError returns the error for a reader that needs the events after stamp r, some of which
// are compacted. A compaction at R keeps the events with stamps >= R. So the user must have
// compacted at r+2 or later, even if this process has not learned of it yet.
func (h *History) compactedError(r int64) error {
	return &CompactedError{Rev: max(h.cfg.Compacted(), r+2)}
}

// toEtcdError converts a compaction error to etcd's.
func toEtcdError(err error) error {
	if errors.As(err, new(*CompactedError)) {
		return rpctypes.ErrGRPCCompacted
	}
	return err
}

// earliestTimeout limits how long WithEarliest waits for a member.
const earliestTimeout = 2 * time.Second

// WithEarliest corrects the revision of a *CompactedError that no known compaction explains.
// A member may then have been compacted directly, and not through metaetcd. So WithEarliest
// asks the members for the first revision from which the keys can be replayed, and raises
// the error's revision to it. It returns any other error unchanged.
func (h *History) WithEarliest(ctx context.Context, keys keyspace.Set, err error) error {
	c, ok := errors.AsType[*CompactedError](err)
	if !ok || c.Rev <= h.cfg.Compacted() {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, earliestTimeout)
	defer cancel()
	var earliest syncutil.Watermark
	ids := h.membersOf(keys)
	// Ignore a member that does not respond. If the result is too low because of that, the
	// client's next watch fails too, and the member is asked again.
	_ = syncutil.FanOutAll(len(ids), func(i int) error {
		rev, err := h.members[ids[i]].earliest(ctx)
		earliest.Raise(rev)
		return err
	})
	return &CompactedError{Rev: max(c.Rev, earliest.Load())}
}

// earliest returns the first stamp from which the member still has all events. It is above
// the highest stamp at the member's compacted revision, and not below the start of the
// topology version that the member had then.
func (p *memberHistory) earliest(ctx context.Context) (int64, error) {
	at := int64(1)
	clock, err := p.Clock(ctx, at)
	for isCompacted(err) {
		// Open a watch, because only a watch's error says at which revision the member is
		// compacted.
		err = p.Watch(ctx, at, false, func(mergedlog.MemberRevision) (bool, error) { return false, nil })
		if c, ok := errors.AsType[*MemberCompactedError](err); ok {
			at = c.Rev
		} else if err != nil {
			return 0, err
		}
		clock, err = p.Clock(ctx, at)
	}
	if err != nil {
		return 0, err
	}
	kv, err := p.Point(ctx, at, []byte(format.KeyTopology))
	// Ignore a parse error, because a member without a topology record is in the first version.
	t, _ := format.ParseTopology(kv.GetValue())
	return max(clock.Highest+1, t.State().First), err
}
