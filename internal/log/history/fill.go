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

// fillsAtOnce is how many events of one call are read at the same time.
const fillsAtOnce = 64

// Fill returns those of a log's events that are of some keys, each with what it holds: what the log has not read is read from the
// members. Those of one stamp stay together, in their order, and the others as well. It fails as Replay does; what it was given does not change.
func (h *History) Fill(ctx context.Context, evs []*mergedlog.Event, keys keyspace.Set) ([]*mergedlog.Event, error) {
	var groups []*group
	for _, e := range evs {
		if keys.Overlaps(e.Keys()) {
			groups = addTo(groups, e)
		}
	}
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(fillsAtOnce)
	for _, gr := range groups {
		gr.fill(gctx, h.pasts[gr.events[0].Member], keys, g)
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

// Complete makes the tails of a log's snapshots whole. They are of a range. It fails as Snapshot does.
func (h *History) Complete(ctx context.Context, snaps []mergedlog.MemberSnapshot, keys keyspace.Range) error {
	for i := range snaps {
		s := &snaps[i]
		if keys.Single() { // what is left of a name that was cut may be the beginning of many keys
			s.Tail = slices.DeleteFunc(s.Tail, func(e *mergedlog.Event) bool { return e.Unread != nil && !e.Unread.Names(keys.Key) })
		}
		if !s.Unread() {
			continue
		}
		if keys.Single() { // its last change is not above the snapshot's revision, so the key is as it was then
			s.Lo, s.Tail = s.Tail[len(s.Tail)-1].MemberRev, nil
			continue
		}
		tail, err := h.Fill(ctx, s.Tail, keyspace.SetOf(keys))
		if err != nil {
			return status(err)
		}
		s.Tail = tail
	}
	return nil
}

// group is the events of one stamp in one revision of a member.
type group struct{ events []*mergedlog.Event }

// addTo adds an event to the group of its stamp and revision, among the last ones, or to a new one.
func addTo(groups []*group, e *mergedlog.Event) []*group {
	for i := len(groups) - 1; i >= 0 && groups[i].events[0].Rev == e.Rev; i-- {
		if first := groups[i].events[0]; first.Member == e.Member && first.MemberRev == e.MemberRev {
			groups[i].events = append(groups[i].events, e)
			return groups
		}
	}
	return append(groups, &group{events: []*mergedlog.Event{e}})
}

// fill reads what the group lacks: single keys one by one, and the revision as a whole where a range was written, or a key whose name is
// not known.
func (gr *group) fill(ctx context.Context, p *past, keys keyspace.Set, g *errgroup.Group) {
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
		if gr.events[i] = nil; seen[string(e.Kv.Key)] { // two operations have named it, and the first has written it
			continue
		}
		seen[string(e.Kv.Key)] = true
		g.Go(func() (err error) {
			gr.events[i], err = p.event(ctx, e)
			return err
		})
	}
}

// event reads what an unread event of a single key holds. nil: it has changed nothing.
func (p *past) event(ctx context.Context, e *mergedlog.Event) (*mergedlog.Event, error) {
	full := *e
	full.Unread = nil
	if e.Type == mvccpb.Event_PUT {
		kv, err := p.Point(ctx, e.MemberRev, e.Kv.Key)
		if err != nil {
			return nil, p.lacking(e, err)
		}
		if kv == nil || kv.ModRevision != e.MemberRev {
			return nil, fmt.Errorf("%w: the put of key %q at revision %d is gone", mergedlog.ErrOverrun, e.Kv.Key, e.MemberRev)
		}
		full.Kv, full.NativeCreate = kv, kv.CreateRevision
		if err := format.ToUser(kv); err != nil {
			return nil, fmt.Errorf("%w: key %q at revision %d: %w", mergedlog.ErrForeignWrite, e.Kv.Key, e.MemberRev, err)
		}
		if full.NativeCreate == e.MemberRev {
			return &full, nil
		}
	}
	prev, err := p.Point(ctx, e.MemberRev-1, e.Kv.Key)
	if err != nil {
		return nil, p.lacking(e, err)
	}
	if prev == nil && e.Type == mvccpb.Event_DELETE {
		return nil, nil
	}
	if full.PrevKv = prev; prev != nil {
		err = format.ToUser(prev)
	}
	return &full, err
}

// revision reads the events of a stamp and of some keys in a revision, of which the log has these.
func (p *past) revision(ctx context.Context, of []*mergedlog.Event, keys keyspace.Set) (out []*mergedlog.Event, err error) {
	r, err := p.written(ctx, of)
	if err != nil {
		return nil, p.lacking(of[0], err)
	}
	evs, _, err := mergedlog.NewParser(p.id).Parse(&r)
	for i := range evs {
		e := &evs[i]
		if e.Rev != of[0].Rev || e.Unread != nil || !keys.Contains(e.Kv.Key) {
			continue
		}
		if e.Bare() {
			return nil, p.lacking(e, &MemberCompactedError{Rev: r.Rev})
		}
		out = append(out, e)
	}
	return out, p.lacking(of[0], err)
}

// written returns the revision of some events, with what it has written of what they name at least. The keys of a name that was cut may be one
// of very many: only then it takes a watch, for which the member reads all that has happened since.
func (p *past) written(ctx context.Context, of []*mergedlog.Event) (r mergedlog.MemberRevision, err error) {
	rev := of[0].MemberRev
	var named []keyspace.Range
	for _, e := range of {
		if e.Unread != nil && e.Unread.Cut {
			return r, p.Watch(ctx, rev, true, func(whole mergedlog.MemberRevision) (bool, error) {
				r = whole
				return false, nil
			})
		}
		named = append(named, e.Keys())
	}
	found, err := p.Manifests(ctx, rev, rev)
	if err != nil || len(found) == 0 {
		return r, err
	}
	r = found[0]
	r.Scoped, r.Whole = true, keyspace.SetOf(named...)
	for _, k := range r.Whole.Ranges() {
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

// changes returns what a revision has changed, in no order.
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
		evs = append(evs, &mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: &mvccpb.KeyValue{Key: kv.Key, ModRevision: rev}, PrevKv: kv})
	}
	return evs
}

// lacking makes of compaction that the reader of an event is overtaken.
func (p *past) lacking(e *mergedlog.Event, err error) error {
	if isCompacted(err) || errors.Is(err, mergedlog.ErrOverrun) {
		return p.h.overtaken(e.Rev - 1)
	}
	return err
}
