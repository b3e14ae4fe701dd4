package bulk_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/admin/bulk"
	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// The etcd takes 20 operations at once, and every seventh request arrives only at the end.
func TestAWritersLateRequestsChangeNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var mu sync.Mutex
		var late []func() (proto.Message, error)
		etcd, sent, errTakenOver := etcdfake.New(1), 0, errors.New("taken over")
		kv := etcd.Client(func(_ context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
			mu.Lock()
			defer mu.Unlock()
			if txn, ok := req.(*pb.TxnRequest); ok && len(txn.Success) > 20 {
				return nil, rpctypes.ErrGRPCTooManyOps
			}
			if sent++; sent%7 == 0 {
				late = append(late, do)
				return nil, etcdfake.ErrLost
			}
			return do()
		})
		claim := func(run string) (int64, error) {
			resp, err := etcd.Client(nil).Txn(t.Context(), request.Only(request.Set("guard", []byte(run))))
			return resp.GetHeader().GetRevision(), err
		}
		w := &bulk.Writer{Name: "a", KV: kv, Guard: "guard", Renew: func(context.Context) (int64, error) {
			if string(etcd.Get("guard")) == "other" {
				return 0, errTakenOver
			}
			return claim("mine")
		}}
		var reads []*pb.RangeRequest
		for i := range 300 {
			reads = append(reads, &pb.RangeRequest{Key: fmt.Append(nil, i)})
		}
		putAll := func(value string) error {
			var ops []*pb.RequestOp
			for _, r := range reads {
				ops = append(ops, request.Set(string(r.Key), []byte(value)))
			}
			return w.Apply(t.Context(), ops)
		}
		require.NoError(t, putAll("first"))
		require.NoError(t, putAll("second"))
		require.NotEmpty(t, late)
		for _, do := range late {
			_, _ = do()
		}
		_, err := claim("other")
		require.NoError(t, err)
		require.ErrorIs(t, putAll("third"), errTakenOver)

		kvs, err := w.Get(t.Context(), reads, 128)
		require.NoError(t, err)
		for i, kv := range kvs {
			require.Equal(t, []string{fmt.Sprint(i), "second"}, []string{string(kv.Key), string(kv.Value)})
		}
	})
}
