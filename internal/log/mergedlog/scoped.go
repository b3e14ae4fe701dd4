package mergedlog

import (
	"fmt"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

// Interest describes the events that a reader of the log needs with their values: all writes in a
// key range, or only the deletes.
type Interest struct {
	Keys        keyspace.Range
	DeletesOnly bool
}

// CoveredFor returns the keys for which a scoped revision has all deletes if deletes is
// true, and otherwise the keys for which it has all puts.
func (r *MemberRevision) CoveredFor(deletes bool) keyspace.Set {
	if deletes && !r.CoveredDeletes.Empty() {
		return r.CoveredDeletes
	}
	return r.Covered
}

// parseScoped builds the events of a revision for which the stream delivered only some keys' events
// (see MemberRevision.Scoped). It puts them in the order of the manifests. Writes for which the
// stream delivered no event become unread events. users is the number of events of users' keys in
// evs.
func (p *parser) parseScoped(evs []*mvccpb.Event, users int, r *MemberRevision) error {
	events := deliveredOf(evs, users)
	for i := range p.manifest.Entries {
		e := &p.manifest.Entries[i]
		for j := range e.Names {
			n := &e.Names[j]
			if !n.Writes() {
				continue
			}
			first := len(p.evs)
			if err := p.parseDelivered(e, n, events); err != nil {
				return err
			}
			p.parseUndelivered(e.Stamp, n, events, r.CoveredFor(n.Touch == format.TouchDelete))
			if len(n.End) > 0 { // Sort the events of a range delete by key, as etcd does.
				slices.SortFunc(p.evs[first:], func(a, b Event) int { return slices.Compare(a.Kv.Key, b.Kv.Key) })
			}
		}
	}
	for _, s := range events {
		if !s.named {
			return p.foreign(s.ev, fmt.Errorf("%w: no manifest names it", format.ErrMalformed))
		}
	}
	return nil
}

// delivered is a user event that the stream delivered.
type delivered struct {
	ev    *mvccpb.Event
	named bool // named is set once the event has been matched to an operation in a manifest.
}

// deliveredOf returns the user events sorted by key. It removes duplicates,
// which overlapping watchers produce.
func deliveredOf(evs []*mvccpb.Event, users int) []delivered {
	if users == 0 {
		return nil
	}
	out := make([]delivered, 0, users)
	for _, ev := range evs {
		if format.KindOf(ev.Kv.Key) == format.KindUser {
			out = append(out, delivered{ev: ev})
		}
	}
	slices.SortFunc(out, func(a, b delivered) int { return slices.Compare(a.ev.Kv.Key, b.ev.Kv.Key) })
	return slices.CompactFunc(out, func(a, b delivered) bool { return slices.Equal(a.ev.Kv.Key, b.ev.Kv.Key) })
}

// from returns the events with keys >= key.
func from(all []delivered, key []byte) []delivered {
	i, _ := slices.BinarySearchFunc(all, key, func(s delivered, key []byte) int {
		return slices.Compare(s.ev.Kv.Key, key)
	})
	return all[i:]
}

// parseDelivered converts the events in all that belong to n, one operation of the mark e, and
// flags them as matched.
func (p *parser) parseDelivered(e *format.Mark, n *format.Name, all []delivered) error {
	keys := n.Keys()
	some := from(all, keys.Key)
	for i := range some {
		s := &some[i]
		if !keys.Contains(s.ev.Kv.Key) {
			break
		}
		sameType := (n.Touch == format.TouchDelete) == (s.ev.Type == mvccpb.Event_DELETE)
		if s.named || !sameType || !n.Matches(s.ev.Kv.Key) {
			continue
		}
		s.named = true
		if err := p.parseEvent(s.ev, e.Stamp, n.Op); err != nil {
			return err
		}
	}
	return nil
}

// parseUndelivered builds unread events for the keys that an operation may have
// written and for which no event was delivered.
func (p *parser) parseUndelivered(stamp int64, n *format.Name, all []delivered, covered keyspace.Set) {
	if keys := n.Keys(); !keys.Single() && !n.Cut {
		for _, rest := range covered.Outside(keys) {
			p.unread(stamp, &format.Name{Touch: n.Touch, Op: n.Op, Key: rest.Key, End: rest.End})
		}
		return
	}
	for _, s := range from(all, n.Key) {
		if n.Matches(s.ev.Kv.Key) {
			return
		}
		if !n.Cut {
			break
		}
	}
	if !n.Cut && covered.Contains(n.Key) && n.Touch == format.TouchDelete {
		return // The stream delivers all deletes of this key and has delivered none, so the key did not exist.
	}
	p.unread(stamp, n)
	if n.Cut && !covered.Empty() {
		p.evs[len(p.evs)-1].notIn = new(covered)
	}
}

// unreadKey is the storage for an unread event's Kv and Unread.
type unreadKey struct {
	kv   mvccpb.KeyValue
	name format.Name
}

// unread appends to p.evs an event without values for the operation n, for which the stream
// delivered no event. The event refers to n's keys without copying them.
func (p *parser) unread(stamp int64, n *format.Name) {
	if len(p.unreadBuf) == 0 {
		names := 0
		for i := range p.manifest.Entries {
			names += len(p.manifest.Entries[i].Names)
		}
		p.unreadBuf = make([]unreadKey, names)
		p.evs = slices.Grow(p.evs, names)
	}
	u := &p.unreadBuf[0]
	p.unreadBuf = p.unreadBuf[1:]
	p.sharesManifest = true
	u.kv.Key = n.Key
	u.kv.ModRevision = stamp
	u.name = *n
	e := Event{Rev: stamp, Kv: &u.kv, Member: p.member, MemberRev: p.rev, Order: n.Op, Unread: &u.name}
	if n.Touch == format.TouchDelete {
		e.Type = mvccpb.Event_DELETE
	}
	p.evs = append(p.evs, e)
}
