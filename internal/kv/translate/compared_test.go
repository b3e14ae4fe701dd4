package translate

import (
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
)

func TestSwapped(t *testing.T) {
	key, other := []byte("/key"), []byte("/other")
	put := []*pb.RequestOp{request.Put(&pb.PutRequest{Key: key})}
	compare := func(target pb.Compare_CompareTarget, result pb.Compare_CompareResult) *pb.Compare {
		return &pb.Compare{Key: key, Target: target, Result: result}
	}
	for name, c := range map[string]struct {
		compare *pb.Compare
		failure []*pb.RequestOp
		swap    bool
	}{
		"by revision":            {compare: request.ModIs(key, 7), swap: true},
		"by value":               {compare: request.ValueIs(key, []byte("v")), swap: true},
		"by version":             {compare: compare(pb.Compare_VERSION, pb.Compare_EQUAL), swap: true},
		"as in STM":              {compare: compare(pb.Compare_MOD, pb.Compare_LESS), swap: true},
		"a create":               {compare: request.CreateIs(key, 0), swap: true},
		"with a get otherwise":   {compare: request.ModIs(key, 7), failure: []*pb.RequestOp{request.Get("/key")}, swap: true},
		"with a put otherwise":   {compare: request.ModIs(key, 7), failure: put},
		"by the owner of a lock": {compare: request.CreateIs(key, 7)},
		"if the key exists":      {compare: compare(pb.Compare_VERSION, pb.Compare_GREATER)},
		"a guarded write":        {compare: request.ModIs(other, 7)},
		"a range":                {compare: request.Absent(key, other)},
	} {
		var want [][]byte
		if c.swap {
			want = [][]byte{key}
		}
		plan := Plan{Req: &pb.TxnRequest{Compare: []*pb.Compare{c.compare}, Success: put, Failure: c.failure}}
		require.Equal(t, want, plan.CompareAndSwapKeys(), name)
	}
}
