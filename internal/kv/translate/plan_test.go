package translate_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func TestPlan(t *testing.T) {
	r, err := keyspace.NewRing([]string{"m", "n"}, 4096, keyspace.Policy{})
	require.NoError(t, err)
	keys := []string{kvtest.KeyOn(r, 0, "k%d"), kvtest.KeyOn(r, 1, "k%d")} // one on each member
	inner := absent(keys[0], kvtest.PutTxn(keys[1], "value"))
	outer := remove(keys[1], "")
	outer.Failure = []*pb.RequestOp{request.Txn(inner), {Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte("read")}}}}

	p := translate.NewPlan(outer, r)
	require.ElementsMatch(t, []string{keys[0], keys[1]}, strings(p.Keys), "want the keys of all branches once each, except those only read")
	require.Equal(t, []int{0, 1}, p.Members)
	require.True(t, p.Writes)
	require.False(t, p.Exclusive())
	require.Equal(t, 3*(len(keys[0])+len(keys[1]))+len("value"), p.Size())
	require.False(t, p.RequiresAbsent([]byte(keys[0])), "not on the outer level")
	require.True(t, translate.NewPlan(inner, r).RequiresAbsent([]byte(keys[0])))
	require.False(t, translate.NewPlan(inner, r).RequiresAbsent([]byte(keys[1])))

	p = translate.NewPlan(remove("\x00", "\x00"), r)
	require.True(t, p.Exclusive())
	require.Equal(t, []translate.Range{{Key: []byte{1}, End: []byte{0}}}, p.Deleted)
	require.Equal(t, []int{0, 1}, p.Members)

	p = translate.NewPlan(remove("\x00", "\x01"), r)
	require.False(t, p.Exclusive(), "it holds no user key")
	require.Empty(t, p.Members)
	require.True(t, p.Writes)
}

func TestPlanBlind(t *testing.T) {
	r, err := keyspace.NewRing([]string{"m"}, 1, keyspace.Policy{})
	require.NoError(t, err)
	keepValue, keepLease := kvtest.PutTxn("a", ""), kvtest.PutTxn("a", "")
	keepValue.Success[0].GetRequestPut().IgnoreValue = true
	keepLease.Success[0].GetRequestPut().IgnoreLease = true
	two := kvtest.PutTxn("a", "")
	two.Success = append(two.Success, kvtest.PutTxn("b", "").Success...)
	for name, tt := range map[string]struct {
		req  *pb.TxnRequest
		want bool
	}{
		"put":        {kvtest.PutTxn("a", ""), true},
		"delete":     {remove("a", ""), false},
		"compared":   {absent("b", kvtest.PutTxn("a", "")), false},
		"two puts":   {two, false},
		"keep value": {keepValue, false},
		"keep lease": {keepLease, false},
		"nested":     {both(kvtest.PutTxn("a", ""), kvtest.PutTxn("b", "")), false},
	} {
		require.Equal(t, tt.want, translate.NewPlan(tt.req, r).Blind(), name)
	}
}

// A cached state has no value and only a lower bound for the version.
func TestPlanNeedsValues(t *testing.T) {
	r, err := keyspace.NewRing([]string{"m"}, 1, keyspace.Policy{})
	require.NoError(t, err)
	compared := func(target pb.Compare_CompareTarget, c *pb.Compare) *pb.TxnRequest {
		c.Key, c.Target = []byte("a"), target
		return kvtest.Txn(request.Txn(&pb.TxnRequest{Compare: []*pb.Compare{c}}))
	}
	keepValue := kvtest.PutTxn("a", "")
	keepValue.Success[0].GetRequestPut().IgnoreValue = true
	for name, tt := range map[string]struct {
		req  *pb.TxnRequest
		want bool
	}{
		"put":          {kvtest.PutTxn("a", "v"), false},
		"keep value":   {keepValue, true},
		"value":        {compared(pb.Compare_VALUE, &pb.Compare{TargetUnion: &pb.Compare_Value{}}), true},
		"mod":          {compared(pb.Compare_MOD, &pb.Compare{TargetUnion: &pb.Compare_ModRevision{ModRevision: 3}}), false},
		"create":       {compared(pb.Compare_CREATE, &pb.Compare{TargetUnion: &pb.Compare_CreateRevision{CreateRevision: 3}}), false},
		"lease":        {compared(pb.Compare_LEASE, &pb.Compare{TargetUnion: &pb.Compare_Lease{Lease: 3}}), false},
		"version":      {compared(pb.Compare_VERSION, &pb.Compare{TargetUnion: &pb.Compare_Version{Version: 3}}), true},
		"zero version": {compared(pb.Compare_VERSION, &pb.Compare{TargetUnion: &pb.Compare_Version{}}), false},
	} {
		require.Equal(t, tt.want, translate.NewPlan(tt.req, r).NeedValue, name)
	}
}

// A transaction that may write nothing must not allocate a stamp until it is
// known to write.
func TestPlanAlwaysWrites(t *testing.T) {
	r, err := keyspace.NewRing([]string{"m"}, 1, keyspace.Policy{})
	require.NoError(t, err)
	with := func(change func(req *pb.TxnRequest)) *pb.TxnRequest {
		req := absent("a", kvtest.PutTxn("a", ""))
		change(req)
		return req
	}
	keep := func(change func(p *pb.PutRequest)) *pb.TxnRequest {
		req := kvtest.PutTxn("a", "")
		change(req.Success[0].GetRequestPut())
		return req
	}
	read := func(rev int64) *pb.TxnRequest {
		req := kvtest.PutTxn("a", "")
		req.Success = append(req.Success, request.Range(&pb.RangeRequest{Key: []byte("b"), Revision: rev}))
		return req
	}
	behind := kvtest.PutTxn("a", "")
	behind.Success = append(behind.Success, remove("b", "").Success...)
	for name, tt := range map[string]struct {
		req  *pb.TxnRequest
		want bool
	}{
		"put":               {kvtest.PutTxn("a", ""), true},
		"two puts":          {both(kvtest.PutTxn("a", ""), kvtest.PutTxn("b", "")), true},
		"put and delete":    {behind, true},
		"put and read":      {read(0), true},
		"on both branches":  {with(func(req *pb.TxnRequest) { req.Failure = kvtest.PutTxn("b", "").Success }), true},
		"on one branch":     {with(func(req *pb.TxnRequest) {}), false},
		"on the other":      {with(func(req *pb.TxnRequest) { req.Success, req.Failure = nil, req.Success }), false},
		"nested on one":     {kvtest.Txn(request.Txn(absent("a", kvtest.PutTxn("a", "")))), false},
		"delete":            {remove("a", ""), false},
		"keeps a value":     {keep(func(p *pb.PutRequest) { p.IgnoreValue = true }), false},
		"keeps a lease":     {keep(func(p *pb.PutRequest) { p.IgnoreLease = true }), false},
		"reads a revision":  {read(7), false},
		"puts and deletes":  {both(kvtest.PutTxn("a", ""), remove("a", "")), false},
		"in another branch": {with(func(req *pb.TxnRequest) { req.Failure = both(kvtest.PutTxn("b", ""), remove("a", "")).Success }), false},
	} {
		require.Equal(t, tt.want, translate.NewPlan(tt.req, r).AlwaysWrites(), name)
	}
}

func TestPlanSerializable(t *testing.T) {
	r, err := keyspace.NewRing([]string{"m"}, 1, keyspace.Policy{})
	require.NoError(t, err)
	read := func(serializable bool) *pb.RequestOp {
		return request.Range(&pb.RangeRequest{Key: []byte("a"), Serializable: serializable})
	}
	all := &pb.TxnRequest{Success: []*pb.RequestOp{read(true)}, Failure: []*pb.RequestOp{read(true)}}
	one := &pb.TxnRequest{Success: []*pb.RequestOp{read(true)}, Failure: []*pb.RequestOp{read(false)}}
	inner := kvtest.Txn(request.Txn(all))
	require.True(t, translate.NewPlan(all, r).Serializable())
	require.False(t, translate.NewPlan(one, r).Serializable())
	require.False(t, translate.NewPlan(inner, r).Serializable())
	require.False(t, translate.NewPlan(kvtest.PutTxn("a", ""), r).Serializable())
}

// A response whose shape does not match the request is an error.
func TestDecodeRejectsMismatchedResponses(t *testing.T) {
	m := newMember(t)
	v := m.readView()
	plan := translate.NewPlan(absent("b", kvtest.PutTxn("a", "")), m.ring)
	run, err := plan.Evaluate(v)
	require.NoError(t, err)
	g, err := plan.Guard(run, v.state, 10, 0, m.ring.Slot)
	require.NoError(t, err)
	x, err := plan.BuildExclusive(run, v.state, v.rev, 10, 1, 0, m.ring.Slot)
	require.NoError(t, err)
	txnResponse := func(ops ...*pb.ResponseOp) *pb.ResponseOp {
		return &pb.ResponseOp{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: &pb.TxnResponse{Succeeded: true, Responses: ops}}}
	}
	foreign := &pb.ResponseOp{Response: &pb.ResponseOp_ResponsePut{ResponsePut: &pb.PutResponse{}}}
	for name, resp := range map[string]*pb.TxnResponse{
		"nothing":            {Succeeded: true},
		"a put":              {Succeeded: true, Responses: []*pb.ResponseOp{foreign}},
		"an empty response":  {Succeeded: true, Responses: []*pb.ResponseOp{txnResponse()}},
		"a rejection":        {},
		"an empty rejection": {Responses: []*pb.ResponseOp{txnResponse()}},
		"a lost epoch": {Responses: []*pb.ResponseOp{{Response: &pb.ResponseOp_ResponseTxn{ResponseTxn: &pb.TxnResponse{
			Responses: []*pb.ResponseOp{{Response: &pb.ResponseOp_ResponseRange{ResponseRange: &pb.RangeResponse{}}}},
		}}}}},
	} {
		for _, flat := range []bool{false, true} {
			b := translate.Batch{Epoch: 1, Ops: []*translate.Guarded{g}, Flat: flat}
			_, _, err := b.Decode(resp)
			if name == "a put" && flat {
				continue // matches the operation's two effects
			}
			require.Error(t, err, "%s, flat %v", name, flat)
		}
		if name != "a put" {
			_, err := x.Decode(resp)
			require.Error(t, err, "%s, exclusive", name)
		}
	}
}
