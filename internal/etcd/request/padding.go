package request

import (
	"context"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// Pad sends n empty writes at once, and waits for them. The caller must have permission
// to write key, which stays unchanged.
//
// etcd bounds its Raft log by entries, not by bytes: each server keeps the last 5,000 in
// memory. Transactions of 1 MiB make that 5 GiB of heap. Each empty write takes a place
// in the log, and so pushes an older entry out. It creates no revision, so it does no
// harm if one fails or arrives late.
func Pad(ctx context.Context, kv pb.KVClient, key []byte, n int) {
	var writes sync.WaitGroup
	for range n {
		// The compare never holds. etcd proposes the transaction because a branch would write.
		empty := &pb.TxnRequest{Compare: []*pb.Compare{ModIs(key, -1)}, Success: []*pb.RequestOp{Delete(&pb.DeleteRangeRequest{Key: key})}}
		writes.Go(func() { _, _ = kv.Txn(ctx, empty) })
	}
	writes.Wait()
}
