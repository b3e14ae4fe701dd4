package write

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// HoldSwapTurn takes the free turn of a compare-and-swap, and does not run it.
func (w *Writer) HoldSwapTurn(ctx context.Context, req *pb.TxnRequest) (release func()) {
	t := w.newTransaction(req)
	t.whole = t.plan
	_, _ = t.awaitSwapTurn(ctx)
	return t.turns.release
}
