package mergedlog

import (
	"fmt"
	"runtime"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

// deletion returns a member revision that puts some keys and deletes n others,
// either by range in an exclusive transaction or by name.
func deletion(puts, n int, exclusive bool) MemberRevision {
	var evs []*mvccpb.Event
	e := format.Mark{Stamp: 6, Kind: format.MarkExclusive}
	for i := range puts {
		key := fmt.Sprintf("a%07d", i)
		evs = append(evs, put(key, 11, 11, 6))
		e.Names = append(e.Names, putOf(key))
	}
	for i := range n {
		key := fmt.Sprintf("b%07d", i)
		evs = append(evs, with(del(key, 11), put(key, 3, 3, 2)))
		if !exclusive {
			e.Names = append(e.Names, format.Name{Touch: format.TouchDelete, Key: []byte(key)})
		}
	}
	if exclusive {
		e.Names = append(e.Names, format.Name{Touch: format.TouchDelete, Key: []byte("b"), End: []byte("c")})
	}
	return raw(11, append(evs, manifestRec(0, e))...)[0]
}

// A revision may delete any number of keys, so the cost of one delete must not
// grow with the size of its revision.
func TestDeletesOfARevisionAreParsedInLinearTime(t *testing.T) {
	for _, n := range []int{1 << 10, 1 << 12} {
		for _, tt := range []struct {
			name      string
			puts      int
			exclusive bool
			each      int // steps allowed per key
		}{
			{"a range", 0, true, 2},
			{"a range, after as many puts", n, true, 2},
			{"keys by name", 0, false, 3},
		} {
			r := deletion(tt.puts, n, tt.exclusive)
			p := &parser{}
			require.NoError(t, p.parse(&r))
			require.Len(t, p.evs, tt.puts+n)
			require.LessOrEqual(t, p.steps, tt.each*(tt.puts+n), "%s of %d keys", tt.name, n)
		}
	}
}

// While a member is unavailable, the other members' events queue above W. The
// cost of reading one page must not grow with that backlog.
func TestPagingCostIsIndependentOfBacklog(t *testing.T) {
	const n, piece = 1 << 14, 16
	l := testLog(t, 2)
	for i := range int64(n) { // stamp 6 never arrives
		stamp := 7 + i
		require.NoError(t, l.Append(0, at(11+2*i, fenceRec(1, stamp-1))))
		require.NoError(t, l.Append(0, at(12+2*i, put(fmt.Sprint(i), 12+2*i, 12+2*i, stamp), markRec(0, stamp, format.MarkCommitted))))
	}
	all := []byte{0}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	got := 0
	for next := l.Closed() + 1; next <= l.ClosedFor([]int{0}, all, all); {
		evs, to, err := l.SinceFor([]int{0}, all, all, next, piece)
		require.NoError(t, err)
		got, next = got+len(evs), to
	}
	runtime.ReadMemStats(&after)
	require.Equal(t, n, got)
	require.Less(t, (after.TotalAlloc-before.TotalAlloc)/n, uint64(1<<10), "bytes for each event")
}

// appendLateParts has n transactions wait for their second parts, which then
// arrive in stamp order.
func appendLateParts(t testing.TB, n int) *Log {
	l := testLog(t, 2)
	for part := range 2 {
		for i := range int64(n) {
			r := MemberRevision{Rev: 11 + i, Events: []*mvccpb.Event{partRec(6+i, 2, part)}}
			require.NoError(t, l.Append(part, []MemberRevision{r}))
		}
	}
	require.EqualValues(t, 5+n, l.Closed())
	return l
}

// While the stream of one member lags, every transaction with a part there stays
// incomplete. The cost of appending a part must not grow with their number.
func TestAppendingCostIsIndependentOfIncompleteTransactions(t *testing.T) {
	const n, stepsEach = 1 << 10, 20
	l := appendLateParts(t, n)
	require.LessOrEqual(t, l.partials.steps, stepsEach*n)
	for member, stamps := range l.partials.awaited {
		require.Empty(t, *stamps, "awaited on member %d", member)
	}
}

// BenchmarkRangeDelete measures appending one revision that deletes n keys.
func BenchmarkRangeDelete(b *testing.B) {
	for _, n := range []int{20_000, 40_000, 80_000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				b.StopTimer()
				l := testLog(b, 1)
				r := deletion(0, n, true)
				b.StartTimer()
				if err := l.Append(0, []MemberRevision{r}); err != nil {
					b.Fatal(err)
				}
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*n), "ns/key")
		})
	}
}

// BenchmarkPartials measures transactions whose second parts are late.
func BenchmarkPartials(b *testing.B) {
	for _, n := range []int{5_000, 10_000, 20_000} {
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			for b.Loop() {
				appendLateParts(b, n)
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*n), "ns/txn")
		})
	}
}
