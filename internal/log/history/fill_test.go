package history

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/logmodel"
)

// TestFill parses partially streamed revisions and checks that Fill reads the
// rest.
func TestFill(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		p := newProcess(t, true)
		q := p.randomQuery()
		keys, whole := keyspace.SetOf(keyspace.RangeOf(q.key, q.end)), keyspace.Set{}
		if p.Draw(2) == 0 {
			o := p.randomQuery()
			whole = keyspace.SetOf(keyspace.RangeOf(o.key, o.end))
		}
		for _, m := range p.members {
			var shown []*mergedlog.Event
			var want, got []string
			for rev := m.origin + 1; rev <= m.rev(); rev++ {
				want = append(want, textsOf(t, m, m.deliverable(rev, true), keys)...)
				r := m.deliverable(rev, true)
				r.Scoped, r.Covered = true, whole
				r.Events = slices.DeleteFunc(r.Events, func(ev *mvccpb.Event) bool {
					return format.KindOf(ev.Kv.Key) == format.KindUser && !whole.Contains(ev.Kv.Key)
				})
				evs, _, err := mergedlog.NewParser(m.ID).Parse(&r)
				require.NoError(t, err)
				for i := range evs {
					shown = append(shown, &evs[i])
				}
			}
			full, err := p.h.Fill(t.Context(), shown, keys)
			require.NoError(t, err)
			for _, e := range full {
				require.Nil(t, e.Unread)
				got = append(got, eventText(e.Type == mvccpb.Event_DELETE, e.Kv, e.PrevKv))
			}
			require.Equal(t, want, got)
		}
	})
}

func textsOf(t *rapid.T, m *member, r mergedlog.MemberRevision, keys keyspace.Set) (out []string) {
	evs, _, err := mergedlog.NewParser(m.ID).Parse(&r)
	require.NoError(t, err)
	for i := range evs {
		if e := &evs[i]; keys.Contains(e.Kv.Key) {
			out = append(out, eventText(e.Type == mvccpb.Event_DELETE, e.Kv, e.PrevKv))
		}
	}
	return out
}

// A key's tail may hold another key, whose name was shortened to their common
// prefix.
func TestCompleteDistinguishesKeysWithCommonPrefix(t *testing.T) {
	long := []byte(strings.Repeat("k", 2*format.MaxName))
	for _, limit := range []int{format.MaxName, 0} {
		name := format.Name{Touch: format.TouchPut, Key: long}.Shorten(limit, func([]byte) int { return 0 })
		require.True(t, name.Cut)
		for key, lo := range map[string]int64{string(long[:40]): 9, string(long): 11} {
			e := &mergedlog.Event{Rev: 5, MemberRev: 11, Kv: &mvccpb.KeyValue{Key: name.Key}, Unread: &name}
			snaps := []mergedlog.MemberSnapshot{{Lo: 9, Tail: []*mergedlog.Event{e}}}
			require.NoError(t, New(Config{}).Complete(t.Context(), snaps, keyspace.Range{Key: []byte(key)}))
			require.Equal(t, lo, snaps[0].Lo)
			require.Empty(t, snaps[0].Tail)
		}
	}
}

// Fill reports compaction if an unread event has been compacted since.
func TestFillIsOvertakenByCompaction(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		p := newProcess(t, true)
		m := p.members[0]
		p.mu.Lock()
		m.compacted = m.rev()
		p.mu.Unlock()
		key := []byte(logmodel.Key(0, 0))
		e := &mergedlog.Event{
			Rev: 2, MemberRev: m.rev() - 1, Type: mvccpb.Event_DELETE, Kv: &mvccpb.KeyValue{Key: key},
			Unread: &format.Name{Touch: format.TouchDelete, Key: key},
		}
		_, err := p.h.Fill(t.Context(), []*mergedlog.Event{e}, keyspace.SetOf(keyspace.From([]byte{0})))
		require.ErrorAs(t, err, new(*CompactedError))
	})
}
