package mergedlog

import (
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// parseScoped makes the events of a revision that shows users' keys in part: in the order of the names, those that are shown, and unread ones
// for what is not.
func (p *parser) parseScoped(evs []*mvccpb.Event, users int, whole keyspace.Set) error {
	shown := shownOf(evs, users)
	for i := range p.manifest.Entries {
		e := &p.manifest.Entries[i]
		for j := range e.Names {
			n := &e.Names[j]
			if !n.Writes() {
				continue
			}
			first := len(p.evs)
			if err := p.parseShown(e, n, shown); err != nil {
				return err
			}
			p.parseUnshown(e.Stamp, n, shown, whole)
			if len(n.End) > 0 { // those of one operation are in the order of their keys
				slices.SortFunc(p.evs[first:], func(a, b Event) int { return slices.Compare(a.Kv.Key, b.Kv.Key) })
			}
		}
	}
	for _, s := range shown {
		if !s.named {
			return p.foreign(s.ev, fmt.Errorf("%w: no manifest names it", format.ErrMalformed))
		}
	}
	return nil
}

// shown is an event that a revision shows.
type shown struct {
	ev    *mvccpb.Event
	named bool // some manifest names it
}

// shownOf returns the events of users' keys, by key. Several watchers may have brought one.
func shownOf(evs []*mvccpb.Event, users int) []shown {
	if users == 0 {
		return nil
	}
	out := make([]shown, 0, users)
	for _, ev := range evs {
		if format.KindOf(ev.Kv.Key) == format.KindUser {
			out = append(out, shown{ev: ev})
		}
	}
	slices.SortFunc(out, func(a, b shown) int { return slices.Compare(a.ev.Kv.Key, b.ev.Kv.Key) })
	return slices.CompactFunc(out, func(a, b shown) bool { return slices.Equal(a.ev.Kv.Key, b.ev.Kv.Key) })
}

// from returns the events from a key on.
func from(all []shown, key []byte) []shown {
	i, _ := slices.BinarySearchFunc(all, key, func(s shown, key []byte) int { return slices.Compare(s.ev.Kv.Key, key) })
	return all[i:]
}

// parseShown makes the events that are shown of what an operation has written.
func (p *parser) parseShown(e *format.Mark, n *format.Name, all []shown) error {
	keys := n.Keys()
	some := from(all, keys.Key)
	for i := range some {
		s := &some[i]
		if !keys.Contains(s.ev.Kv.Key) {
			break
		}
		if s.named || (n.Touch == format.TouchDelete) != (s.ev.Type == mvccpb.Event_DELETE) || !n.Names(s.ev.Kv.Key) {
			continue
		}
		s.named = true
		if err := p.parseEvent(s.ev, e.Stamp, n.Op); err != nil {
			return err
		}
	}
	return nil
}

// parseUnshown makes unread events of what an operation may have written without an event that is shown.
func (p *parser) parseUnshown(stamp int64, n *format.Name, all []shown, whole keyspace.Set) {
	if keys := n.Keys(); !keys.Single() && !n.Cut {
		for _, rest := range whole.Outside(keys) {
			p.unread(stamp, &format.Name{Touch: n.Touch, Op: n.Op, Key: rest.Key, End: rest.End})
		}
		return
	}
	for _, s := range from(all, n.Key) {
		if n.Names(s.ev.Kv.Key) {
			return
		}
		if !n.Cut {
			break
		}
	}
	if !n.Cut && whole.Contains(n.Key) && n.Touch == format.TouchDelete {
		return // there was nothing to delete
	}
	p.unread(stamp, n)
}

// unreadKey is what an unread event points to.
type unreadKey struct {
	kv   mvccpb.KeyValue
	name format.Name
}

// unread adds an event that is known by its name, whose keys are the event's from now on.
func (p *parser) unread(stamp int64, n *format.Name) {
	if len(p.room) == 0 {
		names := 0
		for i := range p.manifest.Entries {
			names += len(p.manifest.Entries[i].Names)
		}
		p.room = make([]unreadKey, names)
		p.evs = slices.Grow(p.evs, names)
	}
	u := &p.room[0]
	p.room, p.lent = p.room[1:], true
	u.kv.Key, u.kv.ModRevision, u.name = n.Key, stamp, *n
	e := Event{Rev: stamp, Kv: &u.kv, Member: p.member, MemberRev: p.rev, Order: n.Op, Unread: &u.name}
	if n.Touch == format.TouchDelete {
		e.Type = mvccpb.Event_DELETE
	}
	p.evs = append(p.evs, e)
}
