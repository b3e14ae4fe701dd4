package history

import (
	"cmp"
	"context"
	"errors"
	"slices"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

// reader reads one member's events for some keys, with stamps in [from, to]. It
// has read up to member revision pos and must reach target. Its user must close
// it.
type reader struct {
	*memberHistory
	keys        keyspace.Set
	from, to    int64
	pos, target int64
	last        int64              // last revision with a stamp <= to
	events      []*mergedlog.Event // in the member's order until page sorts them
	watch       *sharedWatch       // nil until the first read, and after close
}

func newReader(p *memberHistory, pos, target int64, keys keyspace.Set) *reader {
	return &reader{memberHistory: p, keys: keys, pos: pos, target: target}
}

// close leaves the reader's watch. A later read joins another.
func (t *reader) close() {
	if t.watch != nil {
		t.leave(t.watch)
		t.watch = nil
	}
}

// read reads about the given number of bytes of events, or up to the target. It
// can be called again after an error. Pass a *MemberCompactedError to rebase.
func (t *reader) read(ctx context.Context, bytes int64) (err error) {
	defer func() {
		if err != nil || t.pos >= t.target {
			t.close()
		}
	}()
	for {
		revs, err := t.fetch(ctx)
		if err != nil {
			return err
		}
		for _, r := range revs {
			size, err := t.add(r)
			bytes -= size
			if err != nil || bytes <= 0 || t.pos >= t.target {
				return err
			}
		}
	}
}

// fetch returns one or more of the revisions that follow pos.
func (t *reader) fetch(ctx context.Context) ([]parsedRevision, error) {
	for {
		if t.watch == nil {
			t.watch = t.join(ctx, t.pos+1, t.target)
		}
		revs, err := t.watch.read(ctx, t.pos+1, t.target)
		if !errors.Is(err, errOutOfReach) {
			return revs, err
		}
		t.close()
	}
}

// add buffers the reader's events of the next revision, and returns their size.
func (t *reader) add(r parsedRevision) (bytes int64, err error) {
	kept := t.events
	for i := range r.events {
		e := &r.events[i]
		if e.Rev <= t.to {
			t.last = r.rev
		}
		switch {
		case e.Rev < t.from || e.Rev > t.to || !t.keys.Contains(e.Kv.Key):
			continue
		case e.MissingPrevKV():
			return 0, &MemberCompactedError{Rev: r.rev}
		}
		kept = append(kept, e)
		bytes += e.Size()
	}
	t.events = kept
	t.pos = r.rev
	return bytes, nil
}

// rebase handles an error from read. If compaction removed only stamps <= r, it
// moves pos to the compacted revision. It returns false without an error if the
// member was compacted again, and the caller must retry.
func (t *reader) rebase(ctx context.Context, err error, r int64) (bool, error) {
	var c *MemberCompactedError
	if !errors.As(err, &c) {
		return false, err
	}
	ok, err := t.memberHistory.rebase(ctx, c.Rev, r)
	if ok {
		t.pos = c.Rev
	}
	return ok, err
}

// page reads the next events and sorts all buffered events by stamp.
func (t *reader) page(ctx context.Context) error {
	for goal := t.pos + 1; t.pos < goal; {
		err := t.read(ctx, t.h.pageBytes)
		if err == nil {
			break
		}
		if _, err = t.rebase(ctx, err, t.from-1); err != nil {
			return err
		}
	}
	slices.SortStableFunc(t.events, func(a, b *mergedlog.Event) int { return cmp.Compare(a.Rev, b.Rev) })
	return nil
}

// take moves the events of stamp, which must be the lowest buffered one, to
// evs.
func (t *reader) take(stamp int64, evs []*mergedlog.Event) []*mergedlog.Event {
	t.from = stamp + 1
	n := 0
	for n < len(t.events) && t.events[n].Rev == stamp {
		n++
	}
	evs = append(evs, t.events[:n]...)
	clear(t.events[:n])
	t.events = t.events[n:]
	return evs
}
