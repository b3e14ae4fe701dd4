package read_test

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/internal/testutil/tier"
)

// overtaken is a process whose every read of a past member revision arrives after another
// process has changed some keys, and compacted at the newest revision.
type overtaken struct {
	*fakemeta.Cluster
	t           *testing.T
	slow, quick *engine.Engine
	keys        []string
	compactions atomic.Int64

	turn   chan struct{} // guards the following fields
	random *rand.Rand
	writes map[int64]*pb.TxnRequest // of both processes, by revision
}

func newOvertaken(t *testing.T, random *rand.Rand) *overtaken {
	o := &overtaken{Cluster: fakemeta.New(t, 2), t: t, random: random}
	o.turn = make(chan struct{}, 1)
	o.writes = map[int64]*pb.TxnRequest{}
	for i := range 24 {
		o.keys = append(o.keys, fmt.Sprintf("%s%02d", o.Key(i%2, 0), i))
	}
	gate := &fakemeta.Gate{}
	o.quick = o.Open()
	o.slow = o.OpenWithGate(gate)
	for range 6 {
		o.overtake()
	}
	gate.Set(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
		if readsThePast(req) {
			o.overtake()
		}
		return do()
	})
	t.Cleanup(func() { o.inTurn(func() { gate.Set(nil) }) })
	return o
}

func readsThePast(req proto.Message) bool {
	read, _ := req.(*pb.RangeRequest)
	if txn, ok := req.(*pb.TxnRequest); ok && len(txn.Success) > 0 {
		read = txn.Success[0].GetRequestRange()
	}
	return read.GetRevision() > 0 && strings.HasPrefix(string(read.Key), "k")
}

func (o *overtaken) inTurn(do func()) {
	o.turn <- struct{}{}
	defer func() { <-o.turn }()
	do()
}

// overtake writes on both members, so that the compaction reaches the end of their histories.
func (o *overtaken) overtake() {
	o.inTurn(func() {
		var rev int64
		for i := range 6 {
			req := kvtest.PutTxn(o.Key(i%2, 0)+"-", "v")
			if key := seed.OneOf(o.random, o.keys...); i < 4 {
				req = seed.OneOf(o.random, kvtest.PutTxn(key, fmt.Sprint(len(o.writes))), kvtest.DeleteTxn(key, ""))
			}
			resp, err := o.quick.Writes.Do(context.Background(), req)
			assert.NoError(o.t, err)
			o.record(req, resp)
			rev = resp.GetHeader().GetRevision()
		}
		time.Sleep(time.Millisecond) // Unlike etcd, the fake sends events from its history, in the background.
		_, err := o.quick.Compact(context.Background(), &pb.CompactionRequest{Revision: rev})
		assert.NoError(o.t, err)
		o.compactions.Add(1)
	})
}

// record notes a transaction if it has written, and reports whether it has.
func (o *overtaken) record(req *pb.TxnRequest, resp *pb.TxnResponse) bool {
	changes := func(r *pb.ResponseOp) bool {
		return r.GetResponsePut() != nil || r.GetResponseDeleteRange().GetDeleted() > 0
	}
	wrote := slices.ContainsFunc(resp.GetResponses(), changes)
	if wrote {
		o.writes[resp.Header.Revision] = req
	}
	return wrote
}

// onEtcd runs a transaction on a plain etcd that has had the recorded writes up to a revision.
func (o *overtaken) onEtcd(req *pb.TxnRequest, upTo int64) *pb.TxnResponse {
	etcd := etcdfake.New(1)
	run := func(req *pb.TxnRequest, after int64) *pb.TxnResponse {
		for etcd.Revision() < after { // a revision without an event
			etcdfake.Seed(o.t, etcd, "unrelated", nil)
		}
		resp, err := etcd.Client(nil).Txn(o.t.Context(), req)
		require.NoError(o.t, err)
		return resp
	}
	for _, rev := range slices.Sorted(maps.Keys(o.writes)) {
		if rev <= upTo {
			run(o.writes[rev], rev-1)
		}
	}
	unlimited := proto.CloneOf(req)
	for op := range request.AllOps(unlimited) {
		if read := op.GetRequestRange(); read.GetSortTarget() == pb.RangeRequest_CREATE {
			read.Limit = 0
		}
	}
	resp := run(unlimited, upTo)
	keepFirstByCreation(req, resp)
	return resp
}

// keepFirstByCreation applies the sort orders of a transaction, which the fake ignores.
func keepFirstByCreation(req *pb.TxnRequest, resp *pb.TxnResponse) {
	byCreation := func(a, b *mvccpb.KeyValue) int { return cmp.Compare(a.CreateRevision, b.CreateRevision) }
	for i, op := range req.GetSuccess() {
		keepFirstByCreation(op.GetRequestTxn(), resp.Responses[i].GetResponseTxn())
		read, list := op.GetRequestRange(), resp.Responses[i].GetResponseRange()
		if read.GetSortTarget() != pb.RangeRequest_CREATE || len(list.Kvs) == 0 {
			continue
		}
		first := slices.MinFunc(list.Kvs, byCreation)
		if read.SortOrder == pb.RangeRequest_DESCEND {
			first = slices.MaxFunc(list.Kvs, byCreation)
		}
		list.More = len(list.Kvs) > 1
		list.Kvs = []*mvccpb.KeyValue{first}
	}
}

// requireAsOnEtcd runs a transaction in the slow process.
func (o *overtaken) requireAsOnEtcd(req *pb.TxnRequest) {
	ctx, cancel := context.WithTimeout(o.t.Context(), time.Minute)
	defer cancel()
	before := o.compactions.Load()
	got, err := o.slow.Writes.Do(ctx, req)
	require.NoError(o.t, err, "%v", req)
	require.Less(o.t, o.compactions.Load()-before, int64(200), "%v", req)
	o.inTurn(func() {
		upTo := got.Header.Revision
		if o.record(req, got) {
			upTo--
		}
		require.Equal(o.t, describe(o.onEtcd(req, upTo)), describe(got), "%v", req)
	})
}

// describe returns a response without its headers.
func describe(resp *pb.TxnResponse) (lines []string) {
	pairs := func(kvs ...*mvccpb.KeyValue) {
		for _, kv := range kvs {
			lines = append(lines, fmt.Sprintf("%s=%s created %d modified %d version %d",
				kv.GetKey(), kv.GetValue(), kv.GetCreateRevision(), kv.GetModRevision(), kv.GetVersion()))
		}
	}
	for _, r := range resp.Responses {
		list, deleted := r.GetResponseRange(), r.GetResponseDeleteRange()
		lines = append(lines, fmt.Sprint("count ", list.GetCount(), " more ", list.GetMore(), " deleted ", deleted.GetDeleted()))
		pairs(list.GetKvs()...)
		pairs(deleted.GetPrevKvs()...)
		pairs(r.GetResponsePut().GetPrevKv())
		lines = append(lines, describe(&pb.TxnResponse{Responses: r.GetResponseTxn().GetResponses()})...)
	}
	return lines
}

func (o *overtaken) drawRange(random *rand.Rand) keyspace.Range {
	key := []byte(seed.OneOf(random, o.keys...))
	return seed.OneOf(random, keyspace.Range{Key: key}, keyspace.Prefix(key[:len(key)-1]),
		keyspace.Prefix(key[:len(key)-2]), keyspace.Prefix([]byte("k")))
}

func (o *overtaken) drawRead(random *rand.Rand) *pb.RequestOp {
	keys := o.drawRange(random)
	req := &pb.RangeRequest{Key: keys.Key, RangeEnd: keys.End, Limit: seed.OneOf[int64](random, 0, 1, 2, 6)}
	switch random.IntN(6) {
	case 0:
		req.CountOnly = true
	case 1:
		req.KeysOnly = true
	case 2, 3: // as in etcd's locks
		req.Limit = 1
		req.SortTarget = pb.RangeRequest_CREATE
		req.SortOrder = seed.OneOf(random, pb.RangeRequest_ASCEND, pb.RangeRequest_DESCEND)
	}
	return request.Range(req)
}

// drawTxn returns a valid transaction with at most one put, so that no two keys are created at
// one revision: etcd leaves their order open.
func (o *overtaken) drawTxn(random *rand.Rand) *pb.TxnRequest {
	for {
		deleted := o.drawRange(random)
		ops := []*pb.RequestOp{
			request.Put(&pb.PutRequest{Key: []byte(seed.OneOf(random, o.keys...)), Value: []byte("own"), PrevKv: random.IntN(2) == 0}),
			request.Delete(&pb.DeleteRangeRequest{Key: deleted.Key, RangeEnd: deleted.End, PrevKv: random.IntN(2) == 0}),
			o.drawRead(random),
			o.drawRead(random),
			request.Txn(kvtest.Txn(o.drawRead(random))),
		}
		random.Shuffle(len(ops), func(i, j int) { ops[i], ops[j] = ops[j], ops[i] })
		if req := kvtest.Txn(ops[:1+random.IntN(len(ops))]...); translate.ValidateTxn(req, 128) == nil {
			return req
		}
	}
}

// Transactions with any mix of reads and writes return what etcd returns, although a compaction
// overtakes each of their reads.
func TestTransactionsOutlastCompactions(t *testing.T) {
	random := seed.Rand(t)
	for range tier.Size(6, 200) {
		synctest.Test(t, func(t *testing.T) {
			o := newOvertaken(t, rand.New(rand.NewPCG(random.Uint64(), 0)))
			for range 15 {
				o.requireAsOnEtcd(o.drawTxn(random))
			}
		})
	}
}

func TestManyGetsOutlastCompactions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOvertaken(t, rand.New(rand.NewPCG(1, 0)))
		req := kvtest.PutTxn(o.keys[0], "own")
		for _, key := range o.keys {
			req.Success = append(req.Success, kvtest.Get(key, ""))
		}
		o.requireAsOnEtcd(req)
	})
}

// A manifest names a long key only by its first bytes, which here span the range that is read.
func TestALongNeighborDoesNotPreventRewinding(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		o := newOvertaken(t, rand.New(rand.NewPCG(1, 0)))
		shared := o.Key(0, 0) + strings.Repeat("x", 64)
		o.inTurn(func() { o.keys = []string{shared + strings.Repeat("y", 300)} })
		o.requireAsOnEtcd(kvtest.Txn(kvtest.Put(shared+"/a", "own"), kvtest.Get(shared+"/", shared+"0")))
	})
}

// A compaction that follows the commit does not affect a read of an earlier revision.
func TestAReadOfANamedRevisionPrecedesTheCommit(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		key, other := w.Key(0, 0), w.Open()
		old := get(key)
		old.Revision = w.Put(key, "old")
		w.Put(key, "new")
		var committed atomic.Bool
		w.Gates[1].Set(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			resp, err := do()
			if etcdfake.Writes(req) && !committed.Swap(true) {
				newest := fakemeta.Put(t, other, key, "newest")
				time.Sleep(time.Millisecond) // for the streams
				_, err := other.Compact(ctx, &pb.CompactionRequest{Revision: newest})
				assert.NoError(t, err)
			}
			return resp, err
		})
		resp, err := w.Writes.Do(t.Context(), kvtest.Txn(kvtest.Put(w.Key(1, 0), "v"), request.Range(old)))
		require.NoError(t, err)
		require.Equal(t, "old", string(resp.Responses[1].GetResponseRange().Kvs[0].Value))
		require.Positive(t, w.Cluster.Members[0].Compacted())
	})
}

// Puts, deletes and the transactions of Kubernetes retain nothing.
func TestOrdinaryWritesRetainNothing(t *testing.T) {
	ring, err := keyspace.NewRing([]string{"a", "b"}, 16, keyspace.Policy{})
	require.NoError(t, err)
	unchanged := []*pb.Compare{request.ModIs([]byte("k"), 7)}
	orGet := []*pb.RequestOp{kvtest.Get("k", "")}
	for _, req := range []*pb.TxnRequest{
		kvtest.PutTxn("k", "v"),
		kvtest.DeleteTxn("k", "l"),
		{Compare: unchanged, Success: []*pb.RequestOp{kvtest.Put("k", "v")}, Failure: orGet},
		{Compare: unchanged, Success: []*pb.RequestOp{kvtest.Delete("k", "")}, Failure: orGet},
	} {
		plan := translate.NewPlan(req, ring)
		require.Empty(t, plan.MayReplay(translate.KnownCounts))
		require.Zero(t, testing.AllocsPerRun(10, func() { plan.MayReplay(translate.KnownCounts) }))
	}
}
