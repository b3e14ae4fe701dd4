package mergedlog

import (
	"slices"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// scope drops some of a revision's events, as the stream of a process that
// follows only some keys does.
func (m *model) scope(r MemberRevision) MemberRevision {
	if !m.scoped || m.w.Draw(4) == 0 {
		return r
	}
	var ranges []keyspace.Range
	for range m.w.Draw(3) {
		key, end := m.randomRange()
		ranges = append(ranges, keyspace.RangeOf(key, end))
	}
	r.Scoped, r.Covered = true, keyspace.SetOf(ranges...)
	if m.w.Draw(2) == 0 {
		r.CoveredDeletes = keyspace.SetOf(append(ranges, keyspace.RangeOf(m.randomRange()))...)
	}
	records, users := r.Events[:0:0], r.Events[:0:0]
	for _, ev := range r.Events {
		switch {
		case format.KindOf(ev.Kv.Key) == format.KindUser:
			if r.CoveredFor(ev.Type == mvccpb.Event_DELETE).Contains(ev.Kv.Key) {
				users = append(users, ev)
				if m.w.Draw(4) == 0 { // delivered by two watchers
					users = append(users, ev)
				}
			}
		case format.Followed(ev.Kv.Key):
			records = append(records, ev)
		}
	}
	if m.w.Draw(2) == 0 {
		slices.Reverse(users)
	}
	r.Events = append(records, users...)
	return r
}

// fill returns the events in a range as a reader sees them. It reads revisions
// with unread events from their members.
func (m *model) fill(evs []*Event, key, end []byte) (out []*Event) {
	type place struct {
		member int
		rev    int64
	}
	keys := keyspace.RangeOf(key, end)
	for len(evs) > 0 {
		n := 1
		for n < len(evs) && evs[n].Rev == evs[0].Rev {
			n++
		}
		var places []place
		shown, unread := map[place][]*Event{}, map[place]bool{}
		for _, e := range evs[:n] {
			at := place{e.Member, e.MemberRev}
			if !slices.Contains(places, at) {
				places = append(places, at)
			}
			if unread[at] = unread[at] || e.Unread != nil; keys.Contains(e.Kv.Key) {
				shown[at] = append(shown[at], e)
			}
		}
		var stamp []*Event
		for _, at := range places {
			if !unread[at] {
				stamp = append(stamp, shown[at]...)
				continue
			}
			r := deliverable(m.w.Members[at.member], at.rev)
			all, _, err := NewParser(at.member).Parse(&r)
			require.NoError(m.t, err)
			for i := range all {
				if f := &all[i]; f.Rev == evs[0].Rev && keys.Contains(f.Kv.Key) {
					stamp = append(stamp, f)
				}
			}
		}
		if len(places) > 1 {
			JoinParts(stamp)
		}
		out = append(out, stamp...)
		evs = evs[n:]
	}
	return out
}
