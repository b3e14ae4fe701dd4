package history

import (
	"context"
	"slices"

	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// etcd serves new watches of the past only every 100 ms. The revisions between two
// engines are few, and a watcher would wait for four such watches in a row: to index
// and to replay each of two periods. So a short span is read through its manifests.

const (
	// shortSpan is the most member revisions that are read without a watch.
	shortSpan = 128
	// maxShortEvents limits the events that are read one by one for manifestBatch
	// revisions.
	maxShortEvents = 128
)

// namedRevision is what a member revision's manifests tell. Its events are unread.
// It is immutable.
type namedRevision struct {
	events  []mergedlog.Event
	highest int64
}

// revisionSpan is the member revisions in [from, to].
type revisionSpan struct{ from, to int64 }

// named returns each revision from a given one on, up to target and at most
// manifestBatch. It fails like Member.Manifests.
func (p *memberHistory) named(ctx context.Context, from, target int64) ([]namedRevision, error) {
	to := min(target, from+manifestBatch-1)
	return p.recentNames.get(ctx, revisionSpan{from, to}, func() ([]namedRevision, error) {
		found, err := p.Manifests(ctx, from, to)
		if err != nil {
			return nil, err
		}
		revs := make([]namedRevision, to-from+1)
		for _, r := range found {
			r.Scoped = true
			named := &revs[r.Rev-from]
			if named.events, named.highest, err = mergedlog.NewParser(p.id).Parse(&r); err != nil {
				return nil, err
			}
		}
		return revs, nil
	})
}

// readFewStamps is readStamps for a short span.
func (p *memberHistory) readFewStamps(ctx context.Context, x *index) error {
	for rev := x.after + 1; rev <= x.upTo; {
		revs, err := p.named(ctx, rev, x.upTo)
		if err != nil {
			return err
		}
		for _, r := range revs {
			x.add(rev, r.highest, r.events)
			rev++
		}
	}
	return nil
}

// readFew buffers the events of the next few revisions, if the rest is short and they
// are not many. Otherwise, and after any error, it returns false. A watch then reads
// them, or tells how far the member is compacted.
func (t *reader) readFew(ctx context.Context) bool {
	if t.watch != nil || t.target-t.pos > t.h.shortSpan {
		return false
	}
	revs, err := t.named(ctx, t.pos+1, t.target)
	if err != nil {
		return false
	}
	var unread []*mergedlog.Event
	for _, r := range revs {
		for i := range r.events {
			if e := &r.events[i]; t.from <= e.Rev && e.Rev <= t.to && t.keys.Overlaps(e.Keys()) {
				unread = append(unread, e)
			}
		}
	}
	manyKeys := func(e *mergedlog.Event) bool { return !e.Keys().Single() }
	if len(unread) > maxShortEvents || slices.ContainsFunc(unread, manyKeys) {
		return false
	}
	evs, err := t.h.Fill(ctx, unread, t.keys)
	if err != nil {
		return false
	}
	t.events = append(t.events, evs...)
	t.pos += int64(len(revs))
	return true
}
