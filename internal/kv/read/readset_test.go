package read

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func TestMembersOfPlan(t *testing.T) {
	ring, err := keyspace.NewRing([]string{"a", "b", "c"}, 16, keyspace.Policy{})
	require.NoError(t, err)
	r := &Reader{cfg: Config{Ring: ring}}
	own, other := kvtest.KeyOn(ring, 0, "k%d"), kvtest.KeyOn(ring, 2, "k%d")
	nested := request.Txn(&pb.TxnRequest{Failure: []*pb.RequestOp{request.Get(other)}})
	list := request.Range(&pb.RangeRequest{Key: []byte(own), RangeEnd: []byte("z")})
	for name, c := range map[string]struct {
		failure []*pb.RequestOp
		want    []int
	}{
		"a put":                  {nil, []int{0}},
		"an update":              {[]*pb.RequestOp{request.Get(own)}, []int{0}},
		"a nested get elsewhere": {[]*pb.RequestOp{nested}, []int{0, 2}},
		"a list":                 {[]*pb.RequestOp{list}, []int{0, 1, 2}},
	} {
		t.Run(name, func(t *testing.T) {
			plan := translate.NewPlan(&pb.TxnRequest{Success: []*pb.RequestOp{kvtest.Put(own, "v")}, Failure: c.failure}, ring)
			require.Equal(t, c.want, slices.Compact(slices.Sorted(slices.Values(r.MembersOfPlan(plan)))))
			if len(c.want) == 1 {
				require.Zero(t, testing.AllocsPerRun(10, func() { r.MembersOfPlan(plan) }))
			}
		})
	}
}
