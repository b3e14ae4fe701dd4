package logmodel

import (
	"bytes"
	"cmp"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
)

// Member is a member and its history.
type Member struct {
	ID      int
	State   State
	History []Revision       // revision i+1 at i
	Pending []pendingRequest // sent but not yet received

	w      *Cluster
	slots  map[int]int64
	holder *format.Holder // of the member lock
	keys   map[string]*mvccpb.KeyValue
}

// State has the fields of mergedlog.MemberState.
type State struct{ Rev, Epoch, Fence, Clock int64 }

// Revision is a member revision.
type Revision struct {
	Events        []*mvccpb.Event // as the member sends them
	UserEvents    []Event         // in the order of Events
	Marks         []format.Mark
	Part          *Part
	Before, After State

	// What the member holds afterwards.
	Keys  map[string]*mvccpb.KeyValue // in their stored form
	Slots map[int]int64               // their clocks
	Locks map[int]format.Holder
	Clock format.ClockRecord
}

// Event is a change of a key, as a user sees it.
type Event struct {
	Stamp    int64
	Del      bool
	Kv, Prev *mvccpb.KeyValue
	Member   int
	Rev      int64 // the member's

	crossMember bool // cross-member events are ordered
	order       int  // by operation index, then by key
}

// InOrder returns the committed events as a watcher gets them. The events of a
// single-member stamp keep their commit order.
func (w *Cluster) InOrder() []Event {
	return slices.SortedStableFunc(slices.Values(w.Committed), func(a, b Event) int {
		if a.Stamp == b.Stamp && a.crossMember {
			return cmp.Or(a.order-b.order, bytes.Compare(a.Kv.Key, b.Kv.Key))
		}
		return cmp.Compare(a.Stamp, b.Stamp)
	})
}

// previous returns Prev for an event that replaces a stored pair. If an earlier part
// has put that, Prev dates from before the transaction.
func (w *Cluster) previous(e Event, stored *mvccpb.KeyValue) *mvccpb.KeyValue {
	if stored == nil {
		return nil
	}
	if prev := UserView(stored); prev.ModRevision != e.Stamp {
		return prev
	}
	put := slices.IndexFunc(w.Committed, func(o Event) bool { return o.Stamp == e.Stamp && bytes.Equal(o.Kv.Key, e.Kv.Key) })
	return w.Committed[put].Prev
}

// At returns a member revision. Revision 0 is empty.
func (m *Member) At(rev int64) Revision {
	if rev == 0 {
		return Revision{}
	}
	return m.History[rev-1]
}

// EventsAt returns a copy of a revision's events, which the caller may modify.
func (m *Member) EventsAt(rev int64) (evs []*mvccpb.Event) {
	for _, ev := range m.At(rev).Events {
		evs = append(evs, proto.CloneOf(ev))
	}
	return evs
}

// Create begins the history as a real member's begins: with etcd's empty revision 1,
// perhaps the writes of an earlier user, and the creation of the records.
func (m *Member) Create() {
	next := func(evs ...*mvccpb.Event) {
		m.State.Rev++
		for _, ev := range evs {
			ev.Kv.ModRevision = m.State.Rev
		}
		m.History = append(m.History, Revision{Events: evs, After: m.State, Clock: format.ClockRecord{Highest: m.State.Clock}})
	}
	put := func(key string, value []byte) *mvccpb.Event {
		return &mvccpb.Event{Kv: &mvccpb.KeyValue{Key: []byte(key), Value: value}}
	}
	next()
	if m.w.Draw(2) == 0 {
		next(put("foreign", []byte("x")))
		next(&mvccpb.Event{Type: mvccpb.Event_DELETE, Kv: &mvccpb.KeyValue{Key: []byte("foreign")}})
	}
	m.State.Clock = 1
	next(put(format.KeyFence, format.Pair(0, 0)), put(format.KeyClock, format.ClockRecord{Highest: 1}.Value()),
		put(string(format.SlotKey(0)), format.Number(0)))
	next(put(format.KeyTopology, nil))
}
