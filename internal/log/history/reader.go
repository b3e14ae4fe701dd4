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
// has read up to member revision pos and must reach target.
type reader struct {
	*memberHistory
	parser      *mergedlog.Parser
	keys        keyspace.Set
	from, to    int64
	pos, target int64
	last        int64              // last revision with a stamp <= to
	events      []*mergedlog.Event // in the member's order until page sorts them
}

func newReader(p *memberHistory, pos, target int64, keys keyspace.Set) *reader {
	return &reader{memberHistory: p, parser: mergedlog.NewParser(p.id), keys: keys, pos: pos, target: target}
}

// read reads about the given number of bytes of events, or up to the target. It
// can be called again after an error. Pass a *MemberCompactedError to rebase.
func (t *reader) read(ctx context.Context, bytes int64) error {
	return t.Watch(ctx, t.pos+1, true, func(r mergedlog.MemberRevision) (bool, error) {
		rev := r.Rev
		evs, _, err := t.parser.Parse(&r)
		switch {
		case errors.Is(err, mergedlog.ErrOverrun):
			return false, &MemberCompactedError{Rev: rev}
		case err != nil:
			return false, err
		}
		kept := t.events
		for i := range evs {
			e := &evs[i]
			if e.Rev <= t.to {
				t.last = rev
			}
			switch {
			case e.Rev < t.from || e.Rev > t.to || !t.keys.Contains(e.Kv.Key):
				continue
			case e.MissingPrevKV():
				return false, &MemberCompactedError{Rev: rev}
			}
			kept = append(kept, e)
			bytes -= e.Size()
		}
		t.events, t.pos = kept, rev
		return rev < t.target && bytes > 0, nil
	})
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
