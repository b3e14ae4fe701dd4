package mergedlog

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/logmodel"
)

// The state of a compacted member may still prove the outcome of a stamp that
// was sent before the compaction.
func TestOutcomeAfterCompaction(t *testing.T) {
	const epoch, stamp = 1, 8
	const key = "k0/0"
	slot := format.SlotKey(logmodel.SlotOf([]byte(key)))
	puts := func(keys ...[]byte) *pb.TxnRequest {
		txn := &pb.TxnRequest{}
		for _, k := range keys {
			txn.Success = append(txn.Success, kvtest.Put(k, ""))
		}
		return txn
	}
	kv := func(key, value []byte) *mvccpb.KeyValue {
		return &mvccpb.KeyValue{Key: key, Value: value, ModRevision: 7}
	}
	fence := func(epoch, f int64) *mvccpb.KeyValue { return kv([]byte(format.KeyFence), format.Pair(epoch, f)) }
	clock := func(n int64) *mvccpb.KeyValue {
		return kv([]byte(format.KeyClock), format.ClockRecord{Epoch: epoch, Highest: n}.Value())
	}
	slotAt := func(n int64) *mvccpb.KeyValue { return kv(slot, format.Number(n)) }
	user := func(stamp int64) *mvccpb.KeyValue {
		return kv([]byte(key), format.Header{Stamp: stamp, Create: stamp}.Value(nil))
	}
	note := func(stamp int64, kind format.MarkKind) *mvccpb.KeyValue {
		return kv(format.NestedKey(1), format.EncodeManifest(format.MarksOf(kind, stamp)...))
	}
	laterClock := kv([]byte(format.KeyClock), format.ClockRecord{Epoch: epoch + 1, Highest: stamp - 1}.Value())
	laterWrite := kv([]byte(format.KeyManifest), format.EncodeManifest(format.MarksOf(format.MarkCommitted, stamp-1)...))
	id := format.NewTxnID()
	committed, dead := Outcome{Committed, format.MarkCommitted, 7}, Outcome{Kind: Dead, Rev: 30}
	for name, c := range map[string]struct {
		txn  *pb.TxnRequest
		kvs  []*mvccpb.KeyValue
		want Outcome // zero for ErrForgotten
	}{
		"the clock is below it":              {nil, []*mvccpb.KeyValue{fence(epoch, 5), clock(stamp - 1)}, dead},
		"the clock is at it":                 {nil, []*mvccpb.KeyValue{fence(epoch, 5), clock(stamp)}, Outcome{}},
		"the key shows it":                   {puts([]byte(key)), []*mvccpb.KeyValue{fence(epoch, 5), clock(9), user(stamp)}, committed},
		"the key shows a lower one":          {puts([]byte(key)), []*mvccpb.KeyValue{fence(epoch, 5), clock(9), user(stamp - 1)}, dead},
		"the key shows a higher one":         {puts([]byte(key)), []*mvccpb.KeyValue{fence(epoch, 5), clock(9), user(stamp + 1)}, Outcome{}},
		"no key, and no later delete":        {puts([]byte(key)), []*mvccpb.KeyValue{fence(epoch, 5), clock(9), slotAt(stamp - 1)}, dead},
		"no key, and its slot was passed":    {puts([]byte(key)), []*mvccpb.KeyValue{fence(epoch, 5), clock(9), slotAt(stamp + 1)}, Outcome{}},
		"no key, and its slot is locked":     {puts([]byte(key)), []*mvccpb.KeyValue{fence(epoch, 5), clock(9), kv(slot, format.Holder{}.Value())}, Outcome{}},
		"no key, and a range was deleted":    {puts([]byte(key)), []*mvccpb.KeyValue{fence(epoch, stamp), clock(9), slotAt(stamp - 1)}, Outcome{}},
		"the slot shows it":                  {puts(slot), []*mvccpb.KeyValue{fence(epoch, 5), clock(9), slotAt(stamp)}, committed},
		"the slot shows a lower one":         {puts(slot), []*mvccpb.KeyValue{fence(epoch, 5), clock(9), slotAt(stamp - 1)}, dead},
		"the slot shows a higher one":        {puts(slot), []*mvccpb.KeyValue{fence(epoch, 5), clock(9), slotAt(stamp + 1)}, Outcome{}},
		"a manifest rejects it":              {nil, []*mvccpb.KeyValue{fence(epoch, 5), clock(9), note(stamp, format.MarkFenced)}, Outcome{Rejected, format.MarkFenced, 7}},
		"a manifest has it among others":     {nil, []*mvccpb.KeyValue{fence(epoch, 5), clock(9), kv([]byte(format.KeyManifest), format.EncodeManifest(format.MarksOf(format.MarkPinned, 7, stamp)...))}, Outcome{Rejected, format.MarkPinned, 7}},
		"a manifest marks it committed":      {nil, []*mvccpb.KeyValue{fence(epoch, 5), clock(9), note(stamp, format.MarkCommitted)}, committed},
		"a manifest says more than the key":  {puts([]byte(key)), []*mvccpb.KeyValue{fence(epoch, 5), clock(9), user(stamp), note(stamp, format.MarkExclusive)}, Outcome{Committed, format.MarkExclusive, 7}},
		"it is decided":                      {puts(format.TxnKey(id)), []*mvccpb.KeyValue{fence(epoch, 5), clock(9), kv(format.TxnKey(id), format.Decision{Stamp: stamp}.Value())}, committed},
		"a new epoch may have used it again": {puts([]byte(key)), []*mvccpb.KeyValue{fence(epoch+1, 5), clock(9), user(stamp)}, Outcome{}},
		"a new epoch has written below it":   {nil, []*mvccpb.KeyValue{fence(epoch+1, 5), laterClock, laterWrite}, Outcome{Kind: Dead, Rev: 20}},
		"the clock may have gone back":       {nil, []*mvccpb.KeyValue{fence(epoch+1, 5), laterClock}, Outcome{}},
		"a new epoch, which it has not seen": {puts([]byte(key)), []*mvccpb.KeyValue{fence(epoch+1, 5), clock(stamp - 1)}, Outcome{Kind: Dead, Rev: 20}},
	} {
		t.Run(name, func(t *testing.T) {
			d := NewInDoubtWrites(1, logmodel.SlotOf)
			d.Reached(0, 5)
			d.Track(0, epoch, Sent{Stamp: stamp, Txn: c.txn})
			log := New(Config{Members: 1, SlotOf: logmodel.SlotOf, InDoubt: d})
			log.Open(0, MemberState{Rev: 30, Epoch: epoch, Fence: 100})
			ctx, cancel := testContext()
			defer cancel()
			u, missing := d.Unseen(0)
			require.True(t, missing)
			require.Equal(t, []int64{5, 30}, []int64{u.After, u.UpTo})
			d.ObserveState(0, 20, c.kvs)
			for rev := int64(21); rev <= 30; rev++ {
				d.ObserveRevision(0, MemberRevision{Rev: rev})
			}
			out, err := d.Outcome(ctx, 0, epoch, stamp)
			if c.want.Kind == 0 {
				require.ErrorIs(t, err, ErrForgotten)
				return
			}
			require.NoError(t, err)
			require.Equal(t, c.want, out)
		})
	}
}
