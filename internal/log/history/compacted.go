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

// overtaken returns the error for a reader that needs events after stamp r that
// are compacted. The user must have compacted at r+2 or later, even if this
// process has not learned of it yet.
func (h *History) overtaken(r int64) error {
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

// WithEarliest returns err, unless it is a *CompactedError that no known
// compaction explains. A member may then have been compacted directly, so it
// raises the error's revision to the first from which the keys can be replayed.
func (h *History) WithEarliest(ctx context.Context, keys keyspace.Set, err error) error {
	c, ok := errors.AsType[*CompactedError](err)
	if !ok || c.Rev <= h.cfg.Compacted() {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, earliestTimeout)
	defer cancel()
	var earliest syncutil.Watermark
	ids := h.membersOf(keys)
	// A member that does not respond is asked again if the client resumes too low.
	_ = syncutil.FanOutAll(len(ids), func(i int) error {
		rev, err := h.members[ids[i]].earliest(ctx)
		earliest.Raise(rev)
		return err
	})
	return &CompactedError{Rev: max(c.Rev, earliest.Load())}
}

// earliest returns the first revision whose events the member still has. It is
// above the stamps, and within the version of the topology, that the member had
// when it was compacted.
func (p *memberHistory) earliest(ctx context.Context) (int64, error) {
	at := int64(1)
	clock, err := p.Clock(ctx, at)
	for isCompacted(err) {
		// Only a watch reports the compacted revision.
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
	t, _ := format.ParseTopology(kv.GetValue()) // Without a record, the version is the first.
	return max(clock.Highest+1, t.State().First), err
}
