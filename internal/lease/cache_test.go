package lease

import (
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/goleak"

	"github.com/metaetcd/metaetcd/internal/format"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// Reads and the feed report the same records, in any order.
func TestCacheIgnoresStaleUpdates(t *testing.T) {
	b := NewCache(2)
	one, two := format.LeaseRecord{Grant: 1}, format.LeaseRecord{Grant: 2}
	kv := func(r format.LeaseRecord) *mvccpb.KeyValue {
		return &mvccpb.KeyValue{Key: format.LeaseKey(7), Value: r.Encode()}
	}
	gone := &mvccpb.KeyValue{Key: format.LeaseKey(7)}
	is := func(want *format.LeaseRecord) {
		t.Helper()
		got, ok := b.Get(1, 7)
		require.Equal(t, want != nil, ok)
		if ok {
			require.Equal(t, *want, got)
		}
		_, ok = b.Get(0, 7)
		require.False(t, ok, "the record belongs to another member")
	}
	require.NoError(t, b.Load(1, 10, []*mvccpb.KeyValue{kv(one)}))
	is(&one)
	b.Follow(1, 9, gone)
	b.Learn(1, 9, 7, two, true)
	is(&one)
	b.Learn(1, 20, 7, two, true)
	is(&two)
	b.Follow(1, 15, kv(one))
	is(&two)
	b.Follow(1, 20, kv(two))
	b.Follow(1, 21, gone)
	is(nil)
	b.Learn(1, 20, 7, two, true)
	is(nil)
	dead := format.LeaseRecord{Grant: 3, Dead: true}
	b.Learn(1, 30, 7, dead, true)
	is(&dead)
	_, live := b.Live(7)
	require.False(t, live)
	present, isDead := b.state(grant{7, 3})
	require.True(t, present && isDead)
	require.Equal(t, []grant{{7, 3}}, b.all())
	require.False(t, b.Empty())
	require.NoError(t, b.Load(1, 40, nil))
	is(nil)
	require.True(t, b.Empty())
	require.ErrorIs(t, b.Load(1, 50, []*mvccpb.KeyValue{gone}), format.ErrMalformed)
}

// Leases granted in one batch have their records in one member revision.
func TestCacheAcceptsAllRecordsOfRevision(t *testing.T) {
	b := NewCache(1)
	for id := int64(7); id <= 8; id++ {
		b.Follow(0, 5, &mvccpb.KeyValue{Key: format.LeaseKey(id), Value: liveRecord(id, 60).Encode()})
	}
	b.Learn(0, 5, 9, liveRecord(9, 60), true)
	require.ElementsMatch(t, []grant{{7, 7}, {8, 8}, {9, 9}}, b.all())
	require.Len(t, b.takeAppeared(), 2)
}

func TestALoadKeepsWhatTheStreamHasShownSince(t *testing.T) {
	record := func(id, grant int64) *mvccpb.KeyValue {
		return &mvccpb.KeyValue{Key: format.LeaseKey(id), Value: liveRecord(grant, 60).Encode()}
	}
	b := NewCache(1)
	b.beginLoad(0)
	b.Follow(0, 8, record(1, 10))
	b.Follow(0, 9, &mvccpb.KeyValue{Key: format.LeaseKey(1)})
	b.Follow(0, 11, &mvccpb.KeyValue{Key: format.LeaseKey(2)})
	require.False(t, b.Empty())
	b.Follow(0, 12, record(3, 31))
	require.Equal(t, []int{0}, b.mayHave(9))
	require.NoError(t, b.Load(0, 10, []*mvccpb.KeyValue{record(1, 11), record(2, 20), record(3, 30), record(4, 40)}))
	require.ElementsMatch(t, []grant{{1, 11}, {3, 31}, {4, 40}}, b.all())
	require.Empty(t, b.mayHave(9))
}

func TestALoadReportsTheGrantsThatAnInheritedCacheHasMissed(t *testing.T) {
	old, b := NewCache(1), NewCache(2)
	old.Learn(0, 5, 1, liveRecord(10, 60), true)
	old.Learn(0, 5, 2, liveRecord(20, 60), true)
	b.inherit(1, old, 0)
	require.ElementsMatch(t, []grant{{1, 10}, {2, 20}}, b.all())
	require.Equal(t, []int{0, 1}, b.mayHave(9))
	for member := range 2 {
		require.Equal(t, 2, b.beginLoad(member))
		require.NoError(t, b.Load(member, 9, []*mvccpb.KeyValue{
			{Key: format.LeaseKey(1), Value: liveRecord(10, 60).Encode()},
			{Key: format.LeaseKey(3), Value: liveRecord(30, 60).Encode()},
		}))
	}
	require.ElementsMatch(t, []grant{{1, 10}, {3, 30}}, b.all())
	require.Equal(t, []grant{{3, 30}}, b.takeAppeared())
}
