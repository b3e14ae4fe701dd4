package history

import (
	"context"
	"math"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// Replay calls fn once for each stamp in [from, to] that has events for keys,
// in order. fn may block, and may keep the events but not the slice. It must not
// modify them, because concurrent replays share them.
//
// Replay fails with fn's error, with mergedlog.ErrNotClosed if to is not closed,
// or with a *CompactedError if compaction overtakes it. Events delivered before
// an error are valid.
func (h *History) Replay(
	ctx context.Context, keys keyspace.Set, from, to int64, fn func(evs []*mergedlog.Event) error,
) error {
	return h.replay(ctx, h.membersOf(keys), keys, from, to, fn)
}

// ReplayMember is Replay for all keys of one member.
func (h *History) ReplayMember(ctx context.Context, member int, from, to int64, fn func(evs []*mergedlog.Event) error) error {
	return h.replay(ctx, []int{member}, keyspace.SetOf(keyspace.From(anyKey)), from, to, fn)
}

// ReplayMembers is Replay for all keys of some members. It fails with etcd's ErrCompacted.
func (h *History) ReplayMembers(ctx context.Context, members []int, from, to int64, fn func(evs []*mergedlog.Event) error) error {
	return toEtcdError(h.replay(ctx, members, keyspace.SetOf(keyspace.From(anyKey)), from, to, fn))
}

func (h *History) replay(
	ctx context.Context, members []int, keys keyspace.Set, from, to int64, fn func(evs []*mergedlog.Event) error,
) error {
	from = max(from, 1)
	switch {
	case from > to, keys.Empty():
		return nil
	case !h.closed(to, members...):
		return mergedlog.ErrNotClosed
	}
	m, err := h.merge(ctx, members, keys, from, to)
	if err != nil {
		return err
	}
	defer m.close()
	var evs []*mergedlog.Event
	for {
		stamp, err := m.next(ctx)
		if err != nil || stamp > to {
			return err
		}
		evs = evs[:0]
		for _, t := range m {
			evs = t.take(stamp, evs)
		}
		if err := mergedlog.EachStamp(evs, fn); err != nil {
			return err
		}
	}
}

// membersOf returns the members that may hold some of the keys.
func (h *History) membersOf(keys keyspace.Set) (ids []int) {
	for _, r := range keys.Ranges() {
		ids = append(ids, h.cfg.MembersOf(r.Key, r.End)...)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// merge holds the readers of one replay, one per member.
type merge []*reader

// merge prepares a reader for each of the members.
func (h *History) merge(ctx context.Context, members []int, keys keyspace.Set, from, to int64) (merge, error) {
	var m merge
	for _, id := range members {
		t := newReader(h.members[id], 0, 0, keys)
		t.from, t.to = from, to
		m = append(m, t)
	}
	return m, m.each(ctx, func(ctx context.Context, t *reader) (err error) {
		if t.pos, _, err = t.bounds(ctx, from-1); err != nil {
			return err
		}
		t.target, err = t.hi(to)
		return err
	})
}

func (m merge) close() {
	for _, t := range m {
		t.close()
	}
}

// next returns the lowest stamp that the replay has yet to deliver. It first reads each member far
// enough that all events of that stamp are buffered. It returns math.MaxInt64 at the end.
func (m merge) next(ctx context.Context) (int64, error) {
	for {
		stamp := m.lowest()
		var behind merge
		for _, t := range m {
			hi := t.target
			if stamp < math.MaxInt64 && t.pos < hi {
				h, err := t.hi(stamp)
				if err != nil {
					return 0, err
				}
				hi = min(hi, h)
			}
			if t.pos < hi {
				behind = append(behind, t)
			}
		}
		if len(behind) == 0 {
			return stamp, nil
		}
		if err := behind.each(ctx, func(ctx context.Context, t *reader) error { return t.page(ctx) }); err != nil {
			return 0, err
		}
	}
}

// lowest returns the lowest stamp that any reader has buffered, or math.MaxInt64. Some events of
// that stamp, or of lower stamps, may not have been read yet.
func (m merge) lowest() int64 {
	stamp := int64(math.MaxInt64)
	for _, t := range m {
		if len(t.events) > 0 {
			stamp = min(stamp, t.events[0].Rev)
		}
	}
	return stamp
}

// each runs do for all readers concurrently.
func (m merge) each(ctx context.Context, do func(ctx context.Context, t *reader) error) error {
	if len(m) == 1 {
		return do(ctx, m[0])
	}
	g, ctx := errgroup.WithContext(ctx)
	for _, t := range m {
		g.Go(func() error { return do(ctx, t) })
	}
	return g.Wait()
}
