package damage

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/internal/bridge"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/log/history"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func TestRevisionsAreJudgedByManifests(t *testing.T) {
	etcd := etcdfake.New(1)
	m := history.NewMember(etcd.Client(nil), bridge.WatchClient(etcd.WatchServer()), nil)
	etcdfake.SeedMember(t, etcd, 1, 0, 1)
	stored, after := format.Header{Stamp: 1, Create: 1}.Value(nil), etcd.Revision()
	var want []bool
	for _, c := range []struct {
		txn     *pb.TxnRequest
		foreign bool
	}{
		{kvtest.LateCommit(), false},
		{kvtest.PutTxn("late", stored), true},
		{kvtest.Txn(kvtest.Put("late", stored), kvtest.Put(format.KeyManifest, "")), true},
		{kvtest.DeleteTxn("late", ""), true},
		{kvtest.Txn(kvtest.Put("copy", stored), kvtest.Put(format.KeyMove, "{}")), false},
		{kvtest.PutTxn(format.KeyFence, format.Pair(1, 9)), false},
		{kvtest.PutTxn(format.KeyClock, "x"), true},
		{kvtest.PutTxn(format.KeyTopology, "x"), true},
		{kvtest.DeleteTxn(format.KeyLock, ""), true},
	} {
		_, err := etcd.Client(nil).Txn(t.Context(), c.txn)
		require.NoError(t, err)
		want = append(want, c.foreign)
	}
	judge := func() (got []bool, compacted int64) {
		compacted, err := Revisions(t.Context(), m, after, etcd.Revision(), func(_ mergedlog.MemberRevision, foreign bool) error {
			got = append(got, foreign)
			return nil
		})
		require.NoError(t, err)
		return got, compacted
	}
	got, compacted := judge()
	require.Equal(t, want, got)
	require.Zero(t, compacted)

	_, err := etcd.Client(nil).Compact(t.Context(), &pb.CompactionRequest{Revision: after + 3})
	require.NoError(t, err)
	got, compacted = judge()
	require.Equal(t, want[3:], got)
	require.Equal(t, after+3, compacted)
}

// version returns a topology of the member ash, whose latest cut was at a member
// revision.
func version(n, cut int64) format.TopologyRecord {
	return format.TopologyRecord{
		Members: []format.TopologyMember{{Number: 1, Name: "ash"}},
		Resharding: &format.Resharding{
			Version: n,
			Cuts:    map[string]format.Cut{"ash": {Start: cut}},
		},
	}
}

// process returns the monitor of a starting process.
func process(t *testing.T, coordinator *etcdfake.Server, topology format.TopologyRecord) *Monitor {
	m := NewMonitor(zap.NewNop())
	m.Follow(topology, coordinator.Client(nil))
	require.NoError(t, m.Load(t.Context()))
	return m
}

func putOf(key string) []*mvccpb.Event {
	return []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: []byte(key)}}}
}

func TestWitnessNeverDecreases(t *testing.T) {
	coordinator := etcdfake.New(100)
	ahead, behind := process(t, coordinator, version(1, 0)), process(t, coordinator, version(1, 0))
	ahead.Guard(1).Followed(0, mergedlog.MemberState{Rev: 20, Epoch: 1, Clock: 70})
	ahead.Guard(1).ForeignWrite(21, putOf("\xff\"k"))
	behind.Guard(1).Followed(0, mergedlog.MemberState{Rev: 10, Epoch: 2, Fence: 60})
	for _, m := range []*Monitor{ahead, behind} {
		require.NoError(t, m.Flush(t.Context()))
	}
	written := coordinator.Revision()
	for _, m := range []*Monitor{ahead, behind} {
		require.NoError(t, m.Flush(t.Context()))
	}
	require.Equal(t, written, coordinator.Revision())
	require.JSONEq(t,
		`{"of":"ash/","at":{"revision":20,"epoch":1,"highest":70,"exact":true},`+
			`"version":1,"revision":20,"epoch":2,"highest":70,"foreign":{"kind":"foreign_write","revision":21,"keys":["\\xff\\\"k"]}}`,
		string(coordinator.Get("\x00metaetcd/seen/0/1")))
	require.Equal(t, ahead.Guard(1).Damage(), behind.Guard(1).Damage())
}

func TestCutEndsEarlierForeignWrites(t *testing.T) {
	coordinator := etcdfake.New(100)
	outdated, running := process(t, coordinator, version(1, 0)), process(t, coordinator, version(1, 0))
	outdated.Guard(1).ForeignWrite(21, putOf("before"))
	require.NoError(t, outdated.Flush(t.Context()))
	require.NoError(t, running.Flush(t.Context()))
	require.Error(t, running.Guard(1).Err())

	running.Follow(version(2, 30), coordinator.Client(nil))
	require.NoError(t, running.Guard(1).Err())
	require.NoError(t, process(t, coordinator, version(2, 30)).Guard(1).Err())

	running.Guard(1).ForeignWrite(31, putOf("after"))
	require.NoError(t, running.Flush(t.Context()))
	require.NoError(t, outdated.Flush(t.Context()))
	require.Equal(t,
		&Error{Member: "ash", Kind: Foreign, Revision: 31, Keys: []format.QuotedKey{"after"}},
		process(t, coordinator, version(2, 30)).Guard(1).Damage())
}

// Requests that have waited for a cut must not see a foreign write that followed it.
// Only the pause of a move is not prolonged by the search.
func TestSearchIsAwaitedExceptInAMove(t *testing.T) {
	for cut, awaited := range map[int64]bool{0: false, 10: true} {
		coordinator := etcdfake.New(100)
		m := process(t, coordinator, version(1, 0))
		_, err := m.Guard(1).Verify(t.Context(), fenceRaises{}, 10)
		require.NoError(t, err)
		m.running.Store(true)
		m.Follow(version(2, cut), coordinator.Client(nil))
		_, err = m.Guard(1).Verify(t.Context(), fenceRaises{foreign: 11}, 12)
		require.NoError(t, err)
		require.Equal(t, awaited, m.Guard(1).Damage() != nil)
	}
}

// fenceRaises is a history in which only one revision is not a raise of the fence.
type fenceRaises struct {
	history.Member
	foreign int64
}

func (h fenceRaises) Watch(_ context.Context, from int64, _ bool, fn func(mergedlog.MemberRevision) (bool, error)) error {
	for ; ; from++ {
		evs := putOf("junk")
		if from != h.foreign {
			evs[0].Kv = &mvccpb.KeyValue{Key: []byte(format.KeyFence), Value: format.Pair(1, from)}
		}
		if more, err := fn(mergedlog.MemberRevision{Rev: from, Events: evs}); !more || err != nil {
			return err
		}
	}
}

// The witness stays behind until all of the history has been judged.
func TestLongHistoryIsJudgedInTheBackground(t *testing.T) {
	const witnessed, now = 10, 3 * maxAwaited
	for foreign, awaited := range map[int64]bool{witnessed + 1: false, now: true} {
		g := process(t, etcdfake.New(100), version(1, 0)).Guard(1)
		g.adopt(Witness{Revision: witnessed})
		rest, err := g.Verify(t.Context(), fenceRaises{foreign: foreign}, now)
		require.NoError(t, err)
		require.Equal(t, awaited, g.Damage() != nil)
		g.Followed(now, mergedlog.MemberState{Rev: now + 1})
		require.NoError(t, rest(t.Context()))
		require.Equal(t, foreign, g.Damage().Revision)
		require.EqualValues(t, witnessed, g.memory().Revision)
	}
}
