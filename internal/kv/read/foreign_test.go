package read_test

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/cluster/member"
	"github.com/metaetcd/metaetcd/internal/testutil/fakemeta"
)

// These lists read the keys first, and then the values for their headers.
func TestListsInTwoStepsReportAForeignValue(t *testing.T) {
	for name, req := range map[string]*pb.RangeRequest{
		"keys only": {Key: []byte("k"), RangeEnd: []byte("l"), KeysOnly: true},
		"sorted":    {Key: []byte("k"), RangeEnd: []byte("l"), Limit: 1, SortTarget: pb.RangeRequest_MOD, SortOrder: pb.RangeRequest_DESCEND},
	} {
		fakemeta.Run(t, 2, func(t *testing.T, w fakemeta.World) {
			key := w.Key(0, 0)
			w.Put(key, "v")
			reader := w.Open()
			w.Gates[0].Set(func(_ context.Context, _ proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
				resp, err := do()
				resp = proto.Clone(resp)
				single, _ := resp.(*pb.RangeResponse)
				txn, _ := resp.(*pb.TxnResponse)
				kvs := single.GetKvs()
				for _, r := range txn.GetResponses() {
					kvs = append(kvs, r.GetResponseRange().GetKvs()...)
				}
				for _, kv := range kvs {
					if string(kv.Key) == key && len(kv.Value) > 0 {
						kv.Value = []byte("foreign")
					}
				}
				return resp, err
			})
			_, err := reader.Reads.Range(t.Context(), req)
			require.ErrorAs(t, err, new(*member.ForeignKeyError), name)
		})
	}
}
