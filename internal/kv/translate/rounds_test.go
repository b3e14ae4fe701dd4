package translate_test

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

// A transaction that puts and deletes the same key, in any form that etcd
// accepts, is never sent as one member revision.
func TestPutAndDeleteOfAKeyTakeRounds(t *testing.T) {
	in := func(ops ...*pb.TxnRequest) *pb.TxnRequest { // concatenates without nesting
		req := &pb.TxnRequest{}
		for _, op := range ops {
			req.Success = append(req.Success, op.Success...)
		}
		return req
	}
	from, k := remove("a", "\x00"), kvtest.PutTxn("k", "")
	other := &pb.TxnRequest{Success: kvtest.PutTxn("k", "").Success, Failure: remove("k", "").Success}
	other.Compare = absent("k", k).Compare
	for name, x := range map[string]struct {
		req    *pb.TxnRequest
		rounds bool
	}{
		"delete from a key on, put":     {in(from, k), true},
		"put, delete from a key on":     {in(k, from), true},
		"delete, put, delete":           {in(from, k, from), true},
		"delete everything, put":        {in(remove("\x00", "\x00"), k), true},
		"put here, delete there":        {in(k, kvtest.Txn(request.Txn(from))), true},
		"one nested after the other":    {both(k, remove("k", "")), true},
		"a range nested after":          {both(k, remove("j", "l")), true},
		"deep":                          {both(both(kvtest.PutTxn("z", ""), k), both(remove("b", ""), remove("k", ""))), true},
		"another key":                   {both(k, remove("b", "")), false},
		"a range without it":            {both(k, remove("l", "z")), false},
		"from a key on after it":        {in(remove("l", "\x00"), k), false},
		"on branches of which one runs": {other, false},
		"two deletes":                   {in(from, from), false},
		"reserved names":                {in(k, remove("\x00", "\x01")), false},
	} {
		m := newMember(t)
		require.True(t, m.commit(kvtest.PutTxn("z", ""), m.readView(), 10).Committed)
		plan, v := translate.NewPlan(x.req, m.ring), m.readView()
		run, err := v.evaluate(plan)
		require.NoError(t, err)
		require.Equal(t, x.rounds, run.NeedsRounds(), name)
		_, err = plan.Guard(run, v.state, 20, 0, m.ring.Slot)
		require.Equal(t, x.rounds, err != nil, name)
		_, excluded := plan.BuildExclusive(run, v.state, v.rev, 20, 1, 0, m.ring.Slot)
		require.Equal(t, x.rounds, excluded != nil, name)
		if x.rounds {
			require.ErrorIs(t, err, translate.ErrRounds, name)
			require.ErrorIs(t, excluded, translate.ErrRounds, name)
		}
	}
}
