package translate_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func remove(key, end string) *pb.TxnRequest {
	d := &pb.DeleteRangeRequest{Key: []byte(key), RangeEnd: []byte(end), PrevKv: true}
	return &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: d}}}}
}

// both nests a and b in one transaction.
func both(a, b *pb.TxnRequest) *pb.TxnRequest {
	return kvtest.Txn(request.Txn(a), request.Txn(b))
}

// absent adds a compare that requires key to be absent.
func absent(key string, req *pb.TxnRequest) *pb.TxnRequest {
	req.Compare = append(req.Compare, &pb.Compare{Key: []byte(key), Target: pb.Compare_MOD, TargetUnion: &pb.Compare_ModRevision{}})
	return req
}

// commit evaluates a transaction on v and sends it in its own batch.
func (m *member) commit(req *pb.TxnRequest, v *view, stamp int64) translate.Outcome {
	m.t.Helper()
	plan := translate.NewPlan(req, m.ring)
	run, err := v.evaluate(plan)
	require.NoError(m.t, err)
	g, err := plan.Guard(run, v.state, stamp, 0, m.ring.Slot)
	require.NoError(m.t, err)
	return m.sendOne(g)
}

func (m *member) sendOne(g *translate.Guarded) translate.Outcome {
	m.t.Helper()
	b := translate.Batch{Epoch: 1, Ops: []*translate.Guarded{g}}
	outs, _, err := b.Decode(m.send(b.Request()))
	require.NoError(m.t, err)
	require.Len(m.t, outs, 1)
	return outs[0]
}

func TestBlindPutsOverwriteOnlyOlderPuts(t *testing.T) {
	m := newMember(t)
	require.True(t, m.commit(kvtest.PutTxn("a", "1"), m.readView(), 10).Committed)
	v := m.readView().withBlindPut([]byte("a"))
	require.True(t, m.commit(kvtest.PutTxn("a", "2"), m.readView(), 30).Committed)

	out := m.commit(kvtest.PutTxn("a", "3"), v, 20)
	require.False(t, out.Committed, "a put above the stamp was committed")
	require.Equal(t, int64(30), out.States[0].KV.ModRevision)
	require.True(t, m.commit(kvtest.PutTxn("a", "4"), v, 40).Committed)

	require.True(t, m.commit(remove("a", ""), m.readView(), 50).Committed)
	require.True(t, m.commit(kvtest.PutTxn("a", "5"), m.readView(), 60).Committed)
	require.False(t, m.commit(kvtest.PutTxn("a", "6"), v, 70).Committed, "the key was recreated, so the header would be wrong")
	require.Equal(t, int64(60), m.users()["a"].CreateRevision)
}

// A slot guard that passed for one stamp proves nothing about lower stamps.
func TestCheckedSlotCoversOnlyHigherStamps(t *testing.T) {
	m := newMember(t)
	require.True(t, m.commit(kvtest.PutTxn("a", "theirs"), m.readView(), 10).Committed)
	require.True(t, m.commit(remove("a", ""), m.readView(), 30).Committed)
	neighbour := "b"
	for m.ring.Slot([]byte(neighbour)) != m.ring.Slot([]byte("a")) {
		neighbour += "b"
	}
	rev := m.readView().rev
	writer := &translate.SingleWriter{Since: rev, Last: rev, CheckedSlots: &translate.CheckedSlots{}}
	create := func(key string, stamp int64) (committed bool, guards int) {
		plan, v := translate.NewPlan(kvtest.PutTxn(key, "mine"), m.ring), m.readView()
		run, err := v.evaluate(plan)
		require.NoError(t, err)
		run.SingleWriter = writer
		g, err := plan.Guard(run, v.state, stamp, 0, m.ring.Slot)
		require.NoError(t, err)
		out := m.sendOne(g)
		writer.CheckedSlots.Record(&translate.Batch{Ops: []*translate.Guarded{g}}, []translate.Outcome{out})
		return out.Committed, len(g.Txn.Compare)
	}
	committed, guards := create(neighbour, 40)
	require.True(t, committed)
	require.Equal(t, 2, guards)
	committed, _ = create("a", 20)
	require.False(t, committed, "the key was deleted above the stamp")
	committed, guards = create("a", 50)
	require.True(t, committed)
	require.Equal(t, 1, guards)
}

// Each case checks whether an earlier outcome lets a create at stamp 50 skip
// its slot guard. A canary keeps the guard, and suspects it exactly when it
// could have been skipped.
func TestCheckedSlotsSkipGuard(t *testing.T) {
	m := newMember(t)
	plan, v := translate.NewPlan(kvtest.PutTxn("a", ""), m.ring), m.readView()
	create := func(stamp int64, writer *translate.SingleWriter) *translate.Guarded {
		run, err := v.evaluate(plan)
		require.NoError(t, err)
		run.SingleWriter = writer
		g, err := plan.Guard(run, v.state, stamp, 0, m.ring.Slot)
		require.NoError(t, err)
		return g
	}
	const since = 7
	checked, committed := create(40, nil), translate.Outcome{Committed: true, MemberRev: since}
	for name, tt := range map[string]struct {
		op     *translate.Guarded
		out    translate.Outcome
		before int64 // stamp of an earlier committed batch
		spared int
	}{
		"committed":                    {op: checked, out: committed, before: 49, spared: 1},
		"rejected":                     {op: checked, out: translate.Outcome{MemberRev: since}},
		"before another process wrote": {op: checked, out: translate.Outcome{Committed: true, MemberRev: since - 1}},
		"a higher stamp is committed":  {op: checked, out: committed, before: 51},
	} {
		writer := &translate.SingleWriter{Since: since, Last: since, CheckedSlots: &translate.CheckedSlots{}}
		writer.CheckedSlots.Record(&translate.Batch{Ops: []*translate.Guarded{{Stamp: tt.before}}}, []translate.Outcome{committed})
		writer.CheckedSlots.Record(&translate.Batch{Ops: []*translate.Guarded{tt.op}}, []translate.Outcome{tt.out})
		require.Len(t, create(50, writer).Txn.Compare, 2-tt.spared, name)
		writer.Canary = true
		g := create(50, writer)
		require.Len(t, g.Txn.Compare, 2, name)
		require.Len(t, g.Suspects(translate.Outcome{WithBatch: true}), tt.spared, name)
	}
}

func TestComparedKeysAreProtected(t *testing.T) {
	m := newMember(t)
	v := m.readView()
	require.True(t, m.commit(absent("a", kvtest.PutTxn("b", "")), v, 20).Committed)
	require.False(t, m.commit(kvtest.PutTxn("a", ""), v, 10).Committed, "a was seen absent at 20")
	require.True(t, m.commit(kvtest.PutTxn("a", ""), v, 30).Committed)
}

// The write queue uses Slots and Below to keep a process's operations from
// conflicting.
func TestSlotsOfAnOperation(t *testing.T) {
	m := newMember(t)
	req := absent("a", kvtest.PutTxn("b", ""))
	req.Success = append(req.Success, remove("c", "").Success...)
	plan, v := translate.NewPlan(req, m.ring), m.readView()
	run, err := v.evaluate(plan)
	require.NoError(t, err)
	g, err := plan.Guard(run, v.state, 10, 0, m.ring.Slot)
	require.NoError(t, err)
	slot := func(key string) int { return m.ring.Slot([]byte(key)) }
	for _, key := range alphabet {
		require.Equal(t, slot(key) == slot("a") || slot(key) == slot("c"), slices.Contains(g.Slots, slot(key)), key)
		require.Equal(t, slot(key) == slot("a") || slot(key) == slot("b") || slot(key) == slot("c"), slices.Contains(g.Below, slot(key)), key)
	}
}

func TestDeletedKeysAreProtected(t *testing.T) {
	m := newMember(t)
	v := m.readView()
	require.True(t, m.commit(kvtest.PutTxn("a", ""), v, 10).Committed)
	require.True(t, m.commit(remove("a", ""), m.readView(), 30).Committed)
	require.False(t, m.commit(kvtest.PutTxn("a", ""), v, 20).Committed)
	require.True(t, m.commit(kvtest.PutTxn("a", ""), v, 40).Committed)
}

// A range delete may cover reserved keys but must not delete them.
func TestReservedNamesAreNotDeleted(t *testing.T) {
	m := newMember(t)
	for i, end := range []string{"\x01", "\x00", "b"} {
		stamp := int64(10 * (i + 1))
		req := both(remove("\x00", end), kvtest.PutTxn("f", ""))
		if end == "\x00" { // one revision cannot put and delete a key
			req = remove("\x00", end)
		}
		plan, v := translate.NewPlan(req, m.ring), m.readView()
		run, err := v.evaluate(plan)
		require.NoError(t, err)
		require.Equal(t, end != "\x01", plan.Exclusive())
		if !plan.Exclusive() {
			require.True(t, m.commit(req, v, stamp).Committed)
		} else {
			x, err := plan.BuildExclusive(run, v.state, v.rev, stamp, 1, knownClosed, m.ring.Slot)
			require.NoError(t, err)
			out, err := x.Decode(m.send(x.Txn))
			require.NoError(t, err)
			require.True(t, out.Committed)
		}
		require.Len(t, m.get("\x00", "\x01").Kvs, 3+slots+len(m.records())+marksOf(m), "records")
		require.Equal(t, end != "\x00", len(m.users()) > 0)
	}
}

func marksOf(m *member) (n int) {
	for _, kv := range m.get("\x00", "\x01").Kvs {
		if kind := format.KindOf(kv.Key); kind == format.KindManifest || kind == format.KindNested {
			n++
		}
	}
	return n
}

// This request makes an etcd server panic, so it must not reach a member.
func TestIgnoreValueOnDeletedKeyFails(t *testing.T) {
	m := newMember(t)
	require.True(t, m.commit(kvtest.PutTxn("b", "v"), m.readView(), 10).Committed)
	for _, keep := range []*pb.PutRequest{{Key: []byte("b"), IgnoreValue: true}, {Key: []byte("b"), IgnoreLease: true}} {
		req := remove("a", "\x00")
		req.Success = append(req.Success, request.Put(keep))
		_, err := translate.NewPlan(req, m.ring).Evaluate(m.readView())
		require.Equal(t, rpctypes.ErrGRPCKeyNotFound, err)
	}
}
