package bulk

import (
	"context"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
)

// EntryBytes limits the mean size of the Raft entries that a Writer causes, and
// so a member's Raft log to 160 MiB from etcd 3.6 on; see request.Pad.
const EntryBytes = 32 << 10

// paddingGrace limits how long a slow server's empty writes delay the next
// transaction. etcd commits those that it has proposed without their caller.
const paddingGrace = 100 * time.Millisecond

// pad starts one empty write for every EntryBytes of a transaction. The empty writes
// run concurrently with the transaction, so they add no round trip. Smaller
// transactions would need as many requests, and cannot split a large value.
func (w *Writer) pad(ctx context.Context, txnBytes int) (wait func()) {
	ctx, cancel := context.WithCancel(ctx)
	var padding sync.WaitGroup
	padding.Go(func() { request.Pad(ctx, w.KV, []byte(w.Guard), txnBytes/EntryBytes) })
	return func() {
		defer cancel()
		grace := time.AfterFunc(paddingGrace, cancel)
		defer grace.Stop()
		padding.Wait()
	}
}
