package backup

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/cmd/metaetcd/internal/backup/store"
)

// Event is a put or a delete that a backup has recorded.
type Event struct {
	Revision int64
	Time     time.Time // when the run received it
	Deleted  bool
	Key      []byte
	Value    []byte
	Lease    int64
}

// readEvents passes the events of a segment to visit. As with read, the caller
// must discard them after an error.
func readEvents(ctx context.Context, from store.Store, f *file, visit func(Event)) error {
	received := f.time
	return read(ctx, from, f, func(r record) error {
		if r.kind == recordTime {
			received = time.UnixMilli(r.numbers[0]).UTC()
		} else if kv := r.pair; kv != nil {
			visit(Event{kv.ModRevision, received, r.kind == recordDelete, kv.Key, kv.Value, kv.Lease})
		}
		return nil
	})
}

// Filter chooses events. A zero time is no bound.
type Filter struct {
	Selection
	Since, Until time.Time // inclusive
}

// overlaps reports whether f has any time between two, which are in any order.
func (f Filter) overlaps(a, b time.Time) bool {
	return !later(a, b).Before(f.Since) && (f.Until.IsZero() || !earlier(a, b).After(f.Until))
}

// Log passes the events that match to visit, each once, in the order of their
// revisions. It tells warn of gaps, and of revisions that the backup lacks. It goes
// on after a missing or damaged file, and fails at the end.
func (c *Catalog) Log(ctx context.Context, filter Filter, visit func(Event) error, warn io.Writer) error {
	segments, chains := []*file{}, map[string]*chain{}
	for _, ch := range c.chains {
		chains[ch.name] = ch
		segments = append(segments, slices.DeleteFunc(slices.Clone(ch.files), func(f *file) bool { return f.kind != kindSegment })...)
	}
	slices.SortStableFunc(segments, func(a, b *file) int { return a.compare(b.position) })
	var at position // up to which the events have been passed
	var problems []string
	for len(segments) > 0 {
		// Of two runs' segments, the segment that ends first has the better times.
		i := slices.IndexFunc(segments, func(f *file) bool { return f.from <= at.revision })
		f := segments[max(i, 0)]
		if i <= 0 {
			segments = segments[1:]
		} else {
			segments = slices.Delete(segments, i, i+1)
		}
		if f.revision <= at.revision {
			continue
		}
		if !filter.overlaps(at.time, f.time) {
			at = f.position
			continue
		}
		var events []Event
		err := readEvents(ctx, c.store, f, func(e Event) {
			if e.Revision > at.revision && filter.overlaps(e.Time, e.Time) && filter.has(e.Key) {
				events = append(events, e)
			}
		})
		if isFlaw(err) {
			problems = append(problems, fmt.Sprintf("the segment %s/%s %s", c.store, f.name(), err))
			continue
		} else if err != nil {
			return err
		}
		if at.revision != 0 && f.from > at.revision {
			fmt.Fprintf(warn, "warning: the backup lacks the writes between the revisions %d and %d\n", at.revision, f.from+1)
		}
		if since, ok := chains[f.chain].gapBefore(f); ok && f.revision > f.from && filter.overlaps(since, f.time) {
			fmt.Fprintf(warn, "warning: the revisions %d to %d were received late, by %s, and written at any time since %s\n",
				f.from+1, f.revision, ShowTime(f.time), ShowTime(since))
		}
		for _, e := range events {
			if err := visit(e); err != nil {
				return err
			}
		}
		at = f.position
	}
	c.warnOfOther(warn)
	if len(problems) > 0 {
		return summary(problems)
	}
	return nil
}
