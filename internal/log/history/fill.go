package history

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// maxConcurrentFills limits the concurrent reads of one call of Fill.
const maxConcurrentFills = 64

// Fill returns the events in evs that belong to keys. It replaces each unread event, which is known
// only from a manifest, with the full events that it reads from the member. It keeps the stamps in
// order and does not modify evs. Other callers may get the same events. It fails with a
// *CompactedError if a member has compacted an event.
func (h *History) Fill(ctx context.Context, evs []*mergedlog.Event, keys keyspace.Set) ([]*mergedlog.Event, error) {
	var groups []*group
	for _, e := range evs {
		if keys.Overlaps(e.Keys()) {
			groups = addTo(groups, e)
		}
	}
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(maxConcurrentFills)
	for _, gr := range groups {
		gr.fill(gctx, h.members[gr.events[0].Member], keys, g)
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	out := make([]*mergedlog.Event, 0, len(evs))
	for _, gr := range groups {
		for _, e := range gr.events {
			if e != nil {
				out = append(out, e)
			}
		}
	}
	return out, nil
}

// Complete updates snaps, the members' shares of a snapshot of keys, so that their tails contain no
// unread events (those known only from a manifest). It reads the missing contents from the members,
// and fails with etcd's ErrCompacted if they are compacted.
func (h *History) Complete(ctx context.Context, snaps []mergedlog.MemberSnapshot, keys keyspace.Range) error {
	for i := range snaps {
		s := &snaps[i]
		// A manifest may truncate a long key to a prefix that many keys share. Drop the unread
		// events that cannot be for this key.
		if keys.Single() {
			s.Tail = slices.DeleteFunc(s.Tail, func(e *mergedlog.Event) bool {
				return e.Unread != nil && !e.Unread.Matches(keys.Key)
			})
		}
		if !s.Unread() {
			continue
		}
		if keys.Single() {
			// The key's last event in the tail gives it its state in the snapshot. So move the base
			// to that event's member revision, where the caller can read the key without a tail.
			s.Lo = s.Tail[len(s.Tail)-1].MemberRev
			s.Tail = nil
			continue
		}
		tail, err := h.Fill(ctx, s.Tail, keyspace.SetOf(keys))
		if err != nil {
			return toEtcdError(err)
		}
		s.Tail = tail
	}
	return nil
}

// group holds the events of one stamp in one member revision.
type group struct{ events []*mergedlog.Event }

// addTo adds e to the group of its stamp and member revision, creating the
// group if needed.
func addTo(groups []*group, e *mergedlog.Event) []*group {
	for i := len(groups) - 1; i >= 0 && groups[i].events[0].Rev == e.Rev; i-- {
		if first := groups[i].events[0]; first.Member == e.Member && first.MemberRev == e.MemberRev {
			groups[i].events = append(groups[i].events, e)
			return groups
		}
	}
	return append(groups, &group{events: []*mergedlog.Event{e}})
}

// fill starts reads in g that replace the group's unread events with full events. An entry becomes
// nil if it turns out to have changed nothing. fill reads single keys one by one, and the whole
// member revision if an event names a range or a truncated key.
func (gr *group) fill(ctx context.Context, p *memberHistory, keys keyspace.Set, g *errgroup.Group) {
	for _, e := range gr.events {
		if e.Unread != nil && !e.Unread.Keys().Single() {
			g.Go(func() (err error) {
				gr.events, err = p.revision(ctx, gr.events, keys)
				return err
			})
			return
		}
	}
	seen := map[string]bool{}
	for i, e := range gr.events {
		if e.Unread == nil {
			continue
		}
		gr.events[i] = nil
		if seen[string(e.Kv.Key)] {
			// Two operations of one transaction name this key, and only the first has changed it.
			// So read the key only once.
			continue
		}
		seen[string(e.Kv.Key)] = true
		g.Go(func() (err error) {
			id := eventID{stamp: e.Rev, memberRev: e.MemberRev, key: string(e.Kv.Key)}
			gr.events[i], err = p.recentEvents.get(ctx, id, func() (*mergedlog.Event, error) { return p.event(ctx, e) })
			return err
		})
	}
}

// eventID identifies an event of a single key on its member.
type eventID struct {
	stamp, memberRev int64
	key              string
}

// event reads the contents of an unread event of a single key. It returns nil
// if the operation changed nothing.
func (p *memberHistory) event(ctx context.Context, e *mergedlog.Event) (*mergedlog.Event, error) {
	full := *e
	full.Unread = nil
	if e.Type == mvccpb.Event_PUT {
		kv, err := p.Point(ctx, e.MemberRev, e.Kv.Key)
		if err != nil {
			return nil, p.readError(e, err)
		}
		if kv == nil || kv.ModRevision != e.MemberRev {
			return nil, fmt.Errorf("%w: the put of key %q at revision %d is gone",
				mergedlog.ErrOverrun, e.Kv.Key, e.MemberRev)
		}
		full.Kv = kv
		full.NativeCreate = kv.CreateRevision
		if err := format.ToUser(kv); err != nil {
			return nil, fmt.Errorf("%w: key %q at revision %d: %w",
				mergedlog.ErrForeignWrite, e.Kv.Key, e.MemberRev, err)
		}
		if full.NativeCreate == e.MemberRev {
			return &full, nil
		}
	}
	prev, err := p.Point(ctx, e.MemberRev-1, e.Kv.Key)
	if err != nil {
		return nil, p.readError(e, err)
	}
	if prev == nil && e.Type == mvccpb.Event_DELETE {
		return nil, nil
	}
	full.PrevKv = prev
	if prev != nil {
		err = format.ToUser(prev)
	}
	return &full, err
}

// revision returns the full events for the given events, which share one stamp and member revision
// and may be unread. It returns only the events that concern keys.
func (p *memberHistory) revision(
	ctx context.Context, of []*mergedlog.Event, keys keyspace.Set,
) (out []*mergedlog.Event, err error) {
	r, err := p.written(ctx, of, keys)
	if err != nil {
		return nil, p.readError(of[0], err)
	}
	evs, _, err := mergedlog.NewParser(p.id).Parse(&r)
	for i := range evs {
		e := &evs[i]
		if e.Rev != of[0].Rev || e.Unread != nil || !keys.Contains(e.Kv.Key) {
			continue
		}
		if e.MissingPrevKV() {
			return nil, p.readError(e, &MemberCompactedError{Rev: r.Rev})
		}
		out = append(out, e)
	}
	return out, p.readError(of[0], err)
}

// written reads the member revision to which the given events belong. The result has at least the
// changes of those keys that are in keys and that the events name. written normally compares the
// named ranges before and after the revision, because a watch makes the member read everything
// since then. It uses a watch only if a manifest has truncated a key to a prefix, which can match
// very many keys.
func (p *memberHistory) written(
	ctx context.Context, of []*mergedlog.Event, keys keyspace.Set,
) (r mergedlog.MemberRevision, err error) {
	rev := of[0].MemberRev
	var named []keyspace.Range
	for _, e := range of {
		if e.Unread != nil && e.Unread.Cut {
			err := p.watchAll(ctx, rev, true, func(whole mergedlog.MemberRevision) (bool, error) {
				r = whole
				return false, nil
			})
			return r, err
		}
		unwanted := keyspace.SetOf(keys.Outside(e.Keys())...)
		named = append(named, unwanted.Outside(e.Keys())...)
	}
	found, err := p.Manifests(ctx, rev, rev)
	if err != nil || len(found) == 0 {
		return r, err
	}
	r = found[0]
	r.Scoped = true
	r.Covered = keyspace.SetOf(named...)
	for _, k := range r.Covered.Ranges() {
		before, err := p.Range(ctx, rev-1, k)
		if err != nil {
			return r, err
		}
		after, err := p.Range(ctx, rev, k)
		if err != nil {
			return r, err
		}
		r.Events = append(r.Events, changes(rev, before, after)...)
	}
	return r, nil
}

// changes returns the events of member revision rev, in no particular order. It derives them from
// before and after, the keys of one range at rev-1 and at rev.
func changes(rev int64, before, after []*mvccpb.KeyValue) (evs []*mvccpb.Event) {
	gone := map[string]*mvccpb.KeyValue{}
	for _, kv := range before {
		gone[string(kv.Key)] = kv
	}
	for _, kv := range after {
		if kv.ModRevision == rev {
			evs = append(evs, &mvccpb.Event{Kv: kv, PrevKv: gone[string(kv.Key)]})
		}
		delete(gone, string(kv.Key))
	}
	for _, kv := range gone {
		evs = append(evs, &mvccpb.Event{
			Type:   mvccpb.Event_DELETE,
			Kv:     &mvccpb.KeyValue{Key: kv.Key, ModRevision: rev},
			PrevKv: kv,
		})
	}
	return evs
}

// readError returns a *CompactedError if err shows that the member has compacted the event
// e. It returns any other error unchanged.
func (p *memberHistory) readError(e *mergedlog.Event, err error) error {
	if isCompacted(err) || errors.Is(err, mergedlog.ErrOverrun) {
		return p.h.compactedError(e.Rev - 1)
	}
	return err
}
