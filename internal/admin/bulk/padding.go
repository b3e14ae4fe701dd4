package bulk

import (
	"context"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
)

// EntryBytes limits the mean size of the Raft entries that a Writer causes.
//
// etcd bounds its Raft log by entries, not by bytes: each server keeps the last
// 5,000 in memory, and up to 10,000 in its write-ahead log. Transactions of
// 1 MiB would make that 5 GiB of heap. At this size it is 160 MiB.
const EntryBytes = 32 << 10

// pad starts one empty write for every EntryBytes of a transaction. Each takes
// a place in the Raft log, and so pushes an older entry out. Smaller
// transactions would need as many requests, and cannot split a large value.
//
// The empty writes run beside the transaction, so they add no round trip. They
// create no revision, so it does no harm if one fails or arrives late.
func (w *Writer) pad(ctx context.Context, txnBytes int) (wait func()) {
	ctx, cancel := context.WithTimeout(ctx, RequestTimeout)
	var writes sync.WaitGroup
	for range txnBytes / EntryBytes {
		writes.Go(func() { _, _ = w.KV.Txn(ctx, emptyWrite([]byte(w.Guard))) })
	}
	return func() {
		writes.Wait()
		cancel()
	}
}

// emptyWrite returns a transaction whose compare never holds. etcd sends it
// through Raft, because one of its branches would write.
func emptyWrite(key []byte) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{request.ModIs(key, -1)},
		Success: []*pb.RequestOp{request.Delete(&pb.DeleteRangeRequest{Key: key})},
	}
}
