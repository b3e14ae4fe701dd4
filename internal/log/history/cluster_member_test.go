package history

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"math"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
)

var errPastTheEnd = errors.New("watched for a revision that does not exist")

// Watch implements Member. A concurrent compaction ends it, sometimes only
// after a few revisions that were already read.
func (m *member) Watch(ctx context.Context, from int64, prevKV bool, fn func(r mergedlog.MemberRevision) (bool, error)) error {
	if c := m.serve(); from < c {
		return &MemberCompactedError{Rev: c}
	}
	for rev := from; rev <= m.rev(); rev++ {
		if err := ctx.Err(); err != nil {
			return err
		}
		if rev < 2 {
			continue
		}
		c := m.serve()
		if rev < c && rev%3 == 0 {
			return &MemberCompactedError{Rev: c}
		}
		if more, err := fn(m.deliverable(rev, prevKV && rev > c)); !more || err != nil {
			return err
		}
	}
	return errPastTheEnd
}

// Clock implements Member.
func (m *member) Clock(ctx context.Context, rev int64) (format.ClockRecord, error) {
	if err := ctx.Err(); err != nil {
		return format.ClockRecord{}, err
	}
	if c := m.serve(); rev < c {
		return format.ClockRecord{}, &MemberCompactedError{}
	}
	return m.clocks[rev], nil
}

// changesOf returns the revision of each slot's last change, up to rev, whose
// events are evs.
func (m *member) changesOf(rev int64, evs []*mvccpb.Event) map[int]int64 {
	changed := maps.Clone(m.keyStates[rev-1].changed)
	if changed == nil {
		changed = map[int]int64{}
	}
	for _, ev := range evs {
		switch format.KindOf(ev.Kv.Key) {
		case format.KindSlot:
			changed[format.SlotOf(ev.Kv.Key)] = rev
		case format.KindFence, format.KindLock:
			changed[mergedlog.WholeMember] = rev
		}
	}
	return changed
}

// Point implements Member.
func (m *member) Point(ctx context.Context, rev int64, key []byte) (*mvccpb.KeyValue, error) {
	s, err := m.State(ctx, rev, key, testSlot(key))
	return proto.CloneOf(s.Kv), err // the caller may modify it
}

// Range implements Member.
func (m *member) Range(ctx context.Context, rev int64, keys keyspace.Range) (kvs []*mvccpb.KeyValue, err error) {
	if err := ctx.Err(); err != nil {
		return nil, err
	}
	if c := m.serve(); rev < c {
		return nil, &MemberCompactedError{}
	}
	for key, kv := range m.keyStates[rev].keys {
		if keys.Contains([]byte(key)) {
			kvs = append(kvs, proto.CloneOf(kv))
		}
	}
	return kvs, nil
}

// State implements Member.
func (m *member) State(ctx context.Context, rev int64, key []byte, slot int) (KeyState, error) {
	if err := ctx.Err(); err != nil {
		return KeyState{}, err
	}
	if c := m.serve(); rev < c {
		return KeyState{}, &MemberCompactedError{}
	}
	at := m.keyStates[rev]
	clock := at.slots[slot]
	return KeyState{Kv: at.keys[string(key)], Slot: clock, Fence: at.fence, Clock: m.clocks[rev].Highest, Locked: at.whole || clock == math.MaxInt64, Changed: max(at.changed[slot], at.changed[mergedlog.WholeMember])}, nil
}

// Manifests implements Member.
func (m *member) Manifests(ctx context.Context, from, to int64) (revs []mergedlog.MemberRevision, err error) {
	for rev := from; rev <= to; rev++ {
		if err := ctx.Err(); err != nil {
			return nil, err
		}
		if c := m.serve(); rev < c {
			return nil, &MemberCompactedError{}
		}
		r := m.deliverable(rev, false)
		r.Events = slices.DeleteFunc(r.Events, func(ev *mvccpb.Event) bool { return format.KindOf(ev.Kv.Key) != format.KindManifest })
		if len(r.Events) > 0 {
			revs = append(revs, r)
		}
	}
	return revs, nil
}

// Change implements Member.
func (m *member) Change(ctx context.Context, rev int64, key []byte) (r mergedlog.MemberRevision, err error) {
	if err := ctx.Err(); err != nil {
		return r, err
	}
	if c := m.serve(); rev-1 < c {
		return r, &MemberCompactedError{}
	}
	r.Rev = rev
	for _, ev := range m.deliverable(rev, false).Events {
		if bytes.Equal(ev.Kv.Key, key) || format.KindOf(ev.Kv.Key) == format.KindManifest {
			r.Events = append(r.Events, ev)
		}
	}
	return r, nil
}
