package reshard_test

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/clock"
	"github.com/metaetcd/metaetcd/internal/format"
	"github.com/metaetcd/metaetcd/internal/testutil/kvtest"
)

func beginsFreeze(req proto.Message) bool {
	txn, _ := req.(*pb.TxnRequest)
	return slices.ContainsFunc(txn.GetSuccess(), func(op *pb.RequestOp) bool {
		return string(op.GetRequestPut().GetKey()) == clock.Prefix+"frozen"
	})
}

// A key is deleted on a member just before each freeze of a move in turn. Once the
// mover has seen that, it must not commit, or the loss would become part of the next version.
func TestNoFreezeOfAMoveCommitsBesideAForeignWrite(t *testing.T) {
	for at := range int32(3) {
		t.Run(fmt.Sprint("freeze ", at), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newFleet(t, byPrefix("a", "b"))
				var freezes atomic.Int32
				var before atomic.Pointer[[]byte]
				mover := f.openVia(func(ctx context.Context, req proto.Message, do func() (proto.Message, error)) (proto.Message, error) {
					if beginsFreeze(req) && freezes.Add(1) == at+1 {
						before.Store(new(f.etcd("a").Get(format.KeyTopology)))
						_, err := f.etcd("b").Client(nil).Txn(ctx, kvtest.DeleteTxn("b/k", ""))
						assert.NoError(t, err)
						time.Sleep(2 * time.Second) // A process without streams looks every second.
					}
					return do()
				})
				_, err := mover.Put(f.bounded(), "b/k", "v")
				require.NoError(t, err)

				require.Error(t, mover.reshard(byPrefix("a", "b", "c")))
				require.NotNil(t, before.Load())
				require.Equal(t, string(*before.Load()), string(f.etcd("a").Get(format.KeyTopology)))
			})
		})
	}
}
