package translate_test

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/log/mergedlog"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// Locking, deciding and applying on several members yields the same state,
// responses and events as a single etcd.
func TestCrossMemberTxnsMatchEtcd(t *testing.T) {
	for i := range 4 {
		t.Run(strconv.Itoa(i), func(t *testing.T) {
			t.Parallel()
			rapid.Check(t, func(t *rapid.T) {
				w := newCrossWorld(t, 8, "b", "e")
				for range rapid.IntRange(1, 8).Draw(t, "transactions") {
					if req := w.draw(); req != nil {
						w.run(req)
						w.check()
					}
				}
			})
		})
	}
}

// draw draws a transaction that writes on some branch.
func (w *crossWorld) draw() *pb.TxnRequest {
	g := txns{w.t, w.truth(), w.flag("ranged")}
	req := g.draw()
	if w.rarely("same ranges") {
		req = g.sweep()
	}
	if req == nil || translate.ValidateTxn(req, 128) != nil {
		return nil
	}
	if p := translate.NewPlan(req, w.ring); !p.Writes || len(p.Members) == 0 {
		return nil
	}
	return req
}

// sweep draws a transaction whose deletes overlap.
func (g txns) sweep() *pb.TxnRequest {
	g.ranged = true
	req := &pb.TxnRequest{}
	for range rapid.IntRange(2, 5).Draw(g.t, "deletes") {
		req.Success = append(req.Success, g.remove())
	}
	if g.flag("again") {
		req.Success = append(req.Success, req.Success[0], request.Txn(&pb.TxnRequest{Success: slices.Clone(req.Success)}))
	}
	return req
}

// run executes a transaction and randomly unlocks, aborts or commits it.
func (w *crossWorld) run(req *pb.TxnRequest) {
	records := w.all((*member).protected)
	x := w.begin(req)
	cross := x.plan.NewCross(w.ring, x.participants, x.locked)
	run, writes, err := cross.Run()
	_, _, want := w.truth().run(req, 1)
	require.Equal(w.t, want, err)
	switch {
	case err != nil || !writes:
		x.unlock()
		require.Equal(w.t, records, w.all((*member).protected), "unlocking must restore the records")
		if err == nil {
			before := w.plain.Revision()
			w.plainRun(req)
			require.Equal(w.t, before, w.plain.Revision(), "etcd wrote although the run does not")
		}
	case w.rarely("unlock"):
		x.unlock()
		require.Equal(w.t, records, w.all((*member).protected), "unlocking must restore the records")
	case w.rarely("abort"):
		x.abort()
		x.tryDecide(run, cross, w.skip(), w.epoch, translate.ErrLocksLost)
	default:
		w.commit(x, run, cross)
	}
	w.closeGaps()
}

// closeGaps abandons all skipped stamps.
func (w *crossWorld) closeGaps() {
	for s := w.log.Closed() + 1; s <= w.plain.Revision(); s++ {
		w.abandon(s)
	}
	w.deliver()
	require.Equal(w.t, w.plain.Revision(), w.log.Closed())
	require.Zero(w.t, w.log.Locked(), "locks are left")
}

func (w *crossWorld) plainRun(req *pb.TxnRequest) *pb.TxnResponse {
	w.events = nil
	resp, err := w.kv.Txn(context.Background(), proto.Clone(req).(*pb.TxnRequest))
	require.NoError(w.t, err)
	return resp
}

func (w *crossWorld) commit(x *lockedTxn, run *translate.Run, cross *translate.Cross) {
	d := x.decide(run, cross)
	require.GreaterOrEqual(w.t, len(d.Parts), len(x.participants)-1)
	for s := w.log.Closed() + 1; s < d.Stamp; s++ {
		w.abandon(s)
	}
	w.deliver()
	x.apply(d)
	want := w.plainRun(x.plan.Req)
	require.Equal(w.t, d.Stamp, w.plain.Revision())
	w.compareResponses(x, run, d, want)
	require.Equal(w.t, d.Stamp, w.log.Closed())
	evs, _, err := w.log.Since(d.Stamp, 0)
	require.NoError(w.t, err)
	require.Equal(w.t, plainEvents(w.events), logEvents(evs), "%v", x.plan.Req)
}

// compareResponses compares the response with etcd's. It ignores reads and
// previous values, which come from snapshots.
func (w *crossWorld) compareResponses(x *lockedTxn, run *translate.Run, d *translate.Decided, want *pb.TxnResponse) {
	reads := ranges(want)
	for i, s := range run.Steps {
		if s.Range != nil {
			d.Results[0][i].Range, reads = reads[0], reads[1:]
		}
	}
	got := x.plan.Response(run, d.Stamp, true, d.Results[0])
	strip(want)
	strip(got)
	require.True(w.t, proto.Equal(want, got), "%v\nanswered  %v\nwant      %v", x.plan.Req, got, want)
}

func strip(resp *pb.TxnResponse) {
	resp.Header = nil
	for _, op := range resp.Responses {
		if p := op.GetResponsePut(); p != nil {
			p.PrevKv = nil
		}
		if d := op.GetResponseDeleteRange(); d != nil {
			d.PrevKvs = nil
		}
		if t := op.GetResponseTxn(); t != nil {
			strip(t)
		}
	}
}

func eventLine(kind mvccpb.Event_EventType, kv, prev *mvccpb.KeyValue) string {
	show := func(kv *mvccpb.KeyValue) string {
		if kv == nil {
			return "none"
		}
		return fmt.Sprintf("%q=%q %d %d %d %d", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version, kv.Lease)
	}
	return fmt.Sprintf("%v %s before %s", kind, show(kv), show(prev))
}

func plainEvents(evs []*mvccpb.Event) (out []string) {
	for _, e := range evs {
		out = append(out, eventLine(e.Type, e.Kv, e.PrevKv))
	}
	return out
}

func logEvents(evs []*mergedlog.Event) (out []string) {
	for _, e := range evs {
		out = append(out, eventLine(e.Type, e.Kv, e.PrevKv))
	}
	return out
}

// Every request stays within max-txn-ops, however large the transaction.
func TestCrossFitsTheBudget(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newCrossWorld(t, 64)
		req := &pb.TxnRequest{}
		leased := w.flag("leased")
		for i := range rapid.IntRange(1, 120).Draw(t, "keys") {
			key := fmt.Sprint("k", i)
			switch rapid.IntRange(0, 5).Draw(t, "kind") {
			case 0:
				absent(key, req)
			case 1:
				req.Success = append(req.Success, remove(key, "").Success...)
			case 2:
				req.Success = append(req.Success, request.Txn(kvtest.PutTxn(key, "")), request.Txn(remove(key, "")))
			default:
				req.Success = append(req.Success, kvtest.PutTxn(key, "v").Success...)
			}
			if leased {
				for _, op := range req.Success {
					if p := op.GetRequestPut(); string(p.GetKey()) == key {
						p.Lease = 1000 + int64(i)
					}
				}
			}
		}
		if rapid.IntRange(0, 4).Draw(t, "range") == 0 {
			req.Success = append(req.Success, remove("a", "b").Success...)
		}
		if p := translate.NewPlan(req, w.ring); translate.ValidateTxn(req, 128) != nil || !p.Writes {
			return
		}
		w.run(req)
		w.check()
	})
}

// If a member would reject a part as too large, the transaction is not decided,
// even though its locks fit. The writer can still unlock.
func TestPartsThatDoNotFitAreNotDecided(t *testing.T) {
	r, err := keyspace.NewRing([]string{"m0", "m1"}, 8, keyspace.Policy{})
	require.NoError(t, err)
	for long := range 2 {
		kv := []pb.KVClient{etcdfake.New(1).Client(nil), etcdfake.New(2).Client(nil)}
		put := func(m int, key string, value []byte) {
			_, err := kv[m].Put(t.Context(), &pb.PutRequest{Key: []byte(key), Value: value})
			require.NoError(t, err)
		}
		for m := range kv {
			put(m, format.KeyLock, nil)
			put(m, format.KeyFence, format.Pair(1, 1))
			for _, s := range r.SlotsOf(m) {
				put(m, string(format.SlotKey(s)), format.Number(0))
			}
		}
		req, keys := &pb.TxnRequest{}, make([]int, 2)
		for i := 0; keys[1-long] == 0 || keys[long] < 127; i++ {
			// Each key costs a put, two attachment entries and a lease hold.
			// The part adds a few more operations.
			key := fmt.Sprint("k", i)
			m := r.MemberOf([]byte(key))
			if m != long && keys[m] > 0 {
				continue
			}
			keys[m]++
			put(m, key, format.Header{Stamp: 1, Create: 1, Lease: 1}.Value(nil))
			req.Success = append(req.Success, putOp(key, int64(1000+i)))
		}
		for ops, want := range map[int]error{20: rpctypes.ErrGRPCTooManyOps, 26: nil} {
			plan := translate.NewPlan(req, r)
			participants, h := plan.Participants(r, ops), format.Holder{ID: format.NewTxnID()}
			locked := make([]*translate.LockResult, len(participants))
			for i, s := range participants {
				resp, err := kv[s.Member].Txn(t.Context(), s.Lock(1, h))
				require.NoError(t, err)
				locked[i], err = s.DecodeLock(1, resp)
				require.NoError(t, err)
				require.False(t, locked[i].Rejected)
			}
			cross := plan.NewCross(r, participants, locked)
			run, _, err := cross.Run()
			require.NoError(t, err)
			_, err = cross.Decide([]*translate.Run{run}, h, 2, 1, 0)
			require.Equal(t, want, err)
			for i, s := range participants {
				_, err := kv[s.Member].Txn(t.Context(), s.Unlock(h, locked[i]))
				require.NoError(t, err)
			}
		}
	}
}

func putOp(key string, lease int64) *pb.RequestOp {
	return request.Put(&pb.PutRequest{Key: []byte(key), Lease: lease})
}

// A lock request for the wrong epoch reports the member's epoch and changes
// nothing.
func TestLockIsGuarded(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newCrossWorld(t, 8)
		w.ops = 128
		x := &lockedTxn{w: w, plan: translate.NewPlan(both(kvtest.PutTxn("a", "v"), kvtest.PutTxn("b", "v")), w.ring)}
		if w.flag("whole") {
			x.plan = translate.NewPlan(remove("a", "z"), w.ring)
		}
		x.participants = x.plan.Participants(w.ring, w.ops)
		s := &x.participants[0]
		before := w.members[s.Member].protected()
		for _, epoch := range []int64{0, 2} {
			_, err := s.DecodeLock(epoch, w.send(s.Member, s.Lock(epoch, x.holder)))
			got, ok := wrongEpoch(err)
			require.True(t, ok)
			require.EqualValues(t, 1, got)
		}
		require.Equal(t, before, w.members[s.Member].protected())
	})
}

// A part that deletes a range in a later epoch does not raise the fence. A
// range compare that was evaluated before the part must still be rejected.
func TestExclusiveDetectsLatePart(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		w := newCrossWorld(t, 8)
		all := remove("a", "z")
		committed := w.begin(both(kvtest.PutTxn("a", "v"), kvtest.PutTxn("b", "v"))) // put keys on some members
		cross := committed.plan.NewCross(w.ring, committed.participants, committed.locked)
		run, _, err := cross.Run()
		require.NoError(t, err)
		w.commit(committed, run, cross)

		x := w.begin(all)
		cross = x.plan.NewCross(w.ring, x.participants, x.locked)
		run, _, err = cross.Run()
		require.NoError(t, err)
		d := x.tryDecide(run, cross, w.stamp(), w.epoch, nil)
		w.nextEpoch(d.Stamp)
		for _, p := range d.Parts {
			m := w.members[w.at(p)]
			view := m.readView()
			require.True(t, w.send(w.at(p), decidedTxn(t, p)).Succeeded)

			compare := &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("a"), RangeEnd: []byte("z"), Target: pb.Compare_VERSION, Result: pb.Compare_GREATER, TargetUnion: &pb.Compare_Version{}}}}
			compare.Success, compare.Failure = kvtest.PutTxn("a", "there").Success, kvtest.PutTxn("a", "not there").Success
			plan := translate.NewPlan(compare, w.ring)
			run, err := plan.Evaluate(view)
			require.NoError(t, err)
			state := func(key []byte) translate.State { return m.state(string(key)) }
			e, err := plan.BuildExclusive(run, state, view.rev, d.Stamp+1, w.epoch, knownClosed, w.ring.Slot)
			require.NoError(t, err)
			out, err := e.Decode(m.send(e.Txn))
			require.NoError(t, err)
			require.False(t, out.Committed, "it was evaluated on what the part has deleted")
		}
	})
}
