package mergedlog

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/testutil/logmodel"
)

func (m *model) checkSince() {
	want := m.released()
	from := m.log.Floor()
	require.LessOrEqual(m.t, from, m.closed+1)
	if !m.tight {
		require.Equal(m.t, max(m.start+1, m.compacted), from, "floor")
	}
	if from > m.start {
		_, _, err := m.log.Since(from-1, 0)
		require.ErrorIs(m.t, err, ErrEvicted)
	}
	for len(want) > 0 && want[0].Stamp < from {
		want = want[1:]
	}
	batch := m.w.Draw(6)
	for from <= m.closed {
		evs, next, err := m.log.Since(from, batch)
		require.NoError(m.t, err)
		require.Greater(m.t, next, from)
		if batch > 0 && len(evs) > batch {
			require.Equal(m.t, evs[0].Rev, evs[len(evs)-1].Rev, "only a single stamp may exceed the limit")
		}
		for _, e := range m.fill(evs, []byte{0}, []byte{0}) {
			require.NotEmpty(m.t, want)
			require.Equal(m.t, modelString(want[0]), eventString(e))
			want = want[1:]
		}
		if len(want) > 0 {
			require.GreaterOrEqual(m.t, want[0].Stamp, next, "stamp split or skipped")
		}
		from = next
	}
	require.Empty(m.t, want)
	require.Equal(m.t, m.closed+1, from)
}

// checkSnapshot reads the range at r as a reader would.
func (m *model) checkSnapshot(r int64, key, end []byte) {
	ids := make([]int, len(m.w.Members))
	for i := range ids {
		ids[i] = i
	}
	snaps, err := m.log.Snapshot(r, ids, key, end)
	if err != nil {
		require.ErrorIs(m.t, err, ErrEvicted)
		require.True(m.t, m.tight || r < m.compacted-1, "evicted without need: %d", r)
		return
	}
	got := map[string]string{}
	for i, s := range snaps {
		state := m.base(i, s.Lo)
		maps.DeleteFunc(state, func(k, _ string) bool { return !inRange([]byte(k), key, end) })
		for _, e := range m.fill(s.Tail, key, end) {
			if e.Type == mvccpb.Event_DELETE {
				delete(state, string(e.Kv.Key))
			} else {
				state[string(e.Kv.Key)] = kvString(e.Kv)
			}
		}
		maps.Copy(got, state)
	}
	want := m.stateAt(r)
	maps.DeleteFunc(want, func(k, _ string) bool { return !inRange([]byte(k), key, end) })
	require.Equal(m.t, want, got, "snapshot at %d of [%q, %q)", r, key, end)
}

// checkUnchanged asks whether a range has changed since from. The log may fail to
// prove that it has not only if it has evicted events or has an unread one there.
func (m *model) checkUnchanged(from int64, key, end []byte) {
	ids := make([]int, len(m.w.Members))
	for i := range ids {
		ids[i] = i
	}
	closed := m.log.ClosedFor(ids, key, end)
	require.False(m.t, m.log.Unchanged(ids, key, end, closed, closed+1), "that revision is not closed")
	require.False(m.t, m.log.Unchanged(ids, key, end, m.start-1, closed), "that revision precedes the log")
	for _, to := range []int64{min(from+1, closed), min(from+4, closed), closed} {
		written := slices.ContainsFunc(m.w.Committed, func(e logmodel.Event) bool {
			return from < e.Stamp && e.Stamp <= to && inRange(e.Kv.Key, key, end)
		})
		if m.log.Unchanged(ids, key, end, from, to) {
			require.False(m.t, written, "[%q, %q) was written in (%d, %d]", key, end, from, to)
			continue
		}
		if evs, next, err := m.log.Since(from+1, 0); err == nil && next > to && !m.tight {
			require.True(m.t, slices.ContainsFunc(evs, func(e *Event) bool {
				return e.Rev <= to && e.Keys().Overlaps(keyspace.RangeOf(key, end))
			}), "[%q, %q) is unchanged in (%d, %d]", key, end, from, to)
		}
	}
}

// checkLo reads the state at r from the members' histories between lo and hi.
func (m *model) checkLo(r int64) {
	got := map[string]string{}
	for i, wm := range m.w.Members {
		lo, hi, ok := m.log.Lo(i, r)
		if !ok {
			require.Less(m.t, r, m.compacted-1)
			return
		}
		require.LessOrEqual(m.t, m.opened[i], lo)
		require.LessOrEqual(m.t, lo, hi)
		require.LessOrEqual(m.t, hi, m.at[i].Rev)
		state := m.base(i, lo)
		for _, rev := range wm.History[lo:hi] {
			for _, e := range rev.UserEvents {
				switch {
				case e.Stamp > r:
				case e.Del:
					delete(state, string(e.Kv.Key))
				default:
					state[string(e.Kv.Key)] = kvString(e.Kv)
				}
			}
		}
		maps.Copy(got, state)
	}
	require.Equal(m.t, m.stateAt(r), got, "state at %d between lo and hi", r)
}

// checkOutcomes compares the reported outcome of every in-doubt write with the
// delivered history.
func (m *model) checkOutcomes() {
	ctx, cancel := context.WithCancel(context.Background())
	cancel()
	for _, d := range m.inDoubt {
		got, err := m.log.cfg.InDoubt.Outcome(ctx, d.member, d.Epoch, d.Stamp)
		want, ok := m.outcome(d)
		if !ok {
			require.ErrorIs(m.t, err, context.Canceled, "stamp %d", d.Stamp)
			continue
		}
		require.NoError(m.t, err)
		if want.Kind == Dead {
			got.Rev = 0
		}
		require.Equal(m.t, want, got, "stamp %d of epoch %d on member %d", d.Stamp, d.Epoch, d.member)
	}
}

func (m *model) checkState() {
	var known, epoch int64
	for i, at := range m.at {
		require.Equal(m.t, at, m.log.Position(i))
		known, epoch = max(known, at.Clock), max(epoch, at.Epoch)
	}
	require.Equal(m.t, known, m.log.Highest())
	require.Equal(m.t, epoch, m.log.Epoch())

	blocked := m.log.Blocked()
	wantBlocked := false
	var fenced uint64
	pending := 0
	for i, wm := range m.w.Members {
		var ordered int64
		for _, r := range wm.History[m.opened[i]:m.at[i].Rev] {
			for _, e := range r.UserEvents {
				if e.Stamp > m.closed && !m.partial(e.Stamp) {
					wantBlocked = true
					pending++
				}
			}
			for _, mk := range r.Marks {
				if _, whole := r.Locks[WholeMember]; mk.Kind == format.MarkFenced && !whole && mk.Stamp > ordered {
					fenced++
				}
			}
			for _, mk := range r.Marks {
				if r.After.Fence > r.Before.Fence && (mk.Kind == format.MarkExclusive || mk.Kind == format.MarkPart) {
					ordered = r.After.Fence
				}
			}
		}
	}
	require.Equal(m.t, fenced, m.log.FencedMarks())
	stats := m.log.Stats()
	if bound := (hardLimitFactor - 1) * m.log.memory.max; m.tight {
		require.LessOrEqual(m.t, stats.Waiting, bound)
		require.LessOrEqual(m.t, stats.Bytes, m.log.memory.max)
	} else if !m.scoped {
		require.Equal(m.t, pending, stats.Pending)
	}
	if !m.tight && !m.scoped && m.compacted == 0 {
		require.Len(m.t, m.released(), stats.Released)
	}
	if !m.partial(m.closed + 1) {
		require.True(m.t, blocked == wantBlocked || blocked && (m.tight || m.scoped), "only evicted or unread stamps may be reported as blocked without events")
	}
	require.Equal(m.t, lockStrings(m.locksSeen()), lockStrings(m.log.Locks()))
	require.Equal(m.t, len(m.locksSeen()), m.log.Locked())
	for i := range m.w.Members {
		m.checkSlotsFree(i)
	}
}

// checkSlotsFree checks that SlotsFree returns the longest span of delivered revisions that
// ends at the stream's position, and in which the member had no locked slot.
func (m *model) checkSlotsFree(member int) {
	freeAt := func(rev int64) bool {
		for slot := range m.w.Members[member].At(rev).Locks {
			if slot != WholeMember {
				return false
			}
		}
		return true
	}
	position := m.at[member].Rev
	from, to, free := m.log.SlotsFree(member)
	require.Equal(m.t, position, to)
	require.Equal(m.t, freeAt(position), free)
	if !free {
		return
	}
	first := position
	for first > m.opened[member] && freeAt(first-1) {
		first--
	}
	require.Equal(m.t, first, from)
}

func modelString(e logmodel.Event) string {
	return fmt.Sprintf("del=%v rev=%d native=%d %s", e.Del, e.Stamp, e.Rev, kvString(e.Kv))
}

func eventString(e *Event) string {
	return fmt.Sprintf("del=%v rev=%d native=%d %s", e.Type == mvccpb.Event_DELETE, e.Rev, e.MemberRev, kvString(e.Kv))
}

func kvString(kv *mvccpb.KeyValue) string {
	return fmt.Sprintf("%s=%q create=%d mod=%d version=%d lease=%d",
		kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
}

// checkPrevious replays the released events. Each previous value must be the
// key's value before that stamp, or nil for a put that follows a delete.
func (m *model) checkPrevious() {
	from := m.log.Floor()
	state := m.stateAt(from - 1)
	evs, _, err := m.log.Since(from, 0)
	require.NoError(m.t, err)
	evs = m.fill(evs, []byte{0}, []byte{0})
	before, stamp := map[string]string{}, int64(0)
	for _, e := range evs {
		if e.Rev > stamp {
			before, stamp = maps.Clone(state), e.Rev
		}
		key := string(e.Kv.Key)
		want, ok := before[key]
		if _, there := state[key]; ok && (there || e.Type == mvccpb.Event_DELETE) {
			require.NotNil(m.t, e.PrevKv)
			require.Equal(m.t, want, kvString(e.PrevKv))
		} else {
			require.Nil(m.t, e.PrevKv)
		}
		if delete(state, key); e.Type == mvccpb.Event_PUT {
			state[key] = kvString(e.Kv)
		}
	}
}

func (m *model) checkAll() {
	m.checkSince()
	m.checkPrevious()
	m.checkOutcomes()
	for r := m.start; r <= m.closed; r++ {
		m.checkSnapshot(r, []byte{0}, []byte{0})
		key, end := m.randomRange()
		m.checkSnapshot(r, key, end)
		m.checkLo(r)
		m.checkUnchanged(r, key, end)
	}
	_, err := m.log.Snapshot(m.log.ClosedFor([]int{0}, []byte{0}, []byte{0})+1, []int{0}, []byte{0}, []byte{0})
	require.ErrorIs(m.t, err, ErrNotClosed)
	_, err = m.log.Snapshot(m.start-1, []int{0}, []byte{0}, []byte{0})
	require.ErrorIs(m.t, err, ErrEvicted)
}
