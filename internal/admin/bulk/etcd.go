// Package bulk reads and writes many keys directly on one member (an etcd cluster
// that holds some of the keys), without the protocol that clients' writes follow.
// Resharding, repairs, replacements and imports use it to copy or restore keys. It
// waits while the member is unavailable, and splits requests that are too large.
//
// Each transaction of a [Writer] checks that a certain key, the guard record, has not
// changed. If a transaction gets no response, the writer puts the guard record again,
// so that the transaction cannot commit late. For example, a delayed put of /a = 1
// cannot overwrite the same writer's later /a = 2.
//
// Invariant: a transaction of a [Writer] commits before the writer's next transaction
// or never. It also never commits after another run of the command has taken over by
// putting the guard record.
package bulk

import (
	"context"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
	"github.com/metaetcd/metaetcd/internal/etcd/scan"
	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/keyspace"
)

const (
	// RequestTimeout limits one attempt of a request.
	RequestTimeout = 10 * time.Second
	// ScanPage is the number of keys that a caller should work on at once.
	ScanPage = 10_000
	// maxReads limits the concurrent requests of Get.
	maxReads = 64
)

// Persist repeats an idempotent step while a cluster is unavailable.
var Persist = wire.WhileTransient.WithAttemptTimeout(RequestTimeout)

// Etcd is one cluster. Its methods are safe for concurrent use, and their errors name it.
type Etcd struct {
	Name string
	KV   pb.KVClient
	// Patience limits how long a request waits for the cluster. 0 means until its context ends.
	Patience time.Duration
}

// Do is Persist.Do for up to e.Patience.
func (e Etcd) Do(ctx context.Context, step func(context.Context) error) error {
	if e.Patience == 0 {
		return Persist.Do(ctx, step)
	}
	within, cancel := context.WithTimeout(ctx, e.Patience)
	defer cancel()
	err := wire.WhileTransient.Do(within, step)
	if err != nil && within.Err() != nil && ctx.Err() == nil {
		return fmt.Errorf("no response within %v: %w", e.Patience, err)
	}
	return err
}

// Range reads a range.
func (e Etcd) Range(ctx context.Context, req *pb.RangeRequest) (resp *pb.RangeResponse, err error) {
	err = e.Do(ctx, func(ctx context.Context) (err error) {
		resp, err = e.KV.Range(ctx, req)
		return wire.WithMember(e.Name, err)
	})
	return resp, err
}

// Txn sends a transaction that is safe to apply twice, and late.
func (e Etcd) Txn(ctx context.Context, req *pb.TxnRequest) (resp *pb.TxnResponse, err error) {
	err = e.Do(ctx, func(ctx context.Context) (err error) {
		resp, err = e.KV.Txn(ctx, req)
		return wire.WithMember(e.Name, err)
	})
	return resp, err
}

// Get reads single keys, in concurrent transactions of up to perTxn reads. An element of the
// result is nil if its key is absent.
func (e Etcd) Get(ctx context.Context, reads []*pb.RangeRequest, perTxn int) ([]*mvccpb.KeyValue, error) {
	kvs := make([]*mvccpb.KeyValue, len(reads))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(maxReads)
	for next := 0; next < len(reads); next += perTxn {
		into := kvs[next:]
		g.Go(func() error {
			return wire.Halve(reads[next:min(next+perTxn, len(reads))], func(part []*pb.RangeRequest) error {
				req := &pb.TxnRequest{}
				for _, r := range part {
					req.Success = append(req.Success, request.Range(r))
				}
				resp, err := e.Txn(ctx, req)
				for _, r := range resp.GetResponses() {
					into[0], into = request.Found(r), into[1:]
				}
				return err
			})
		})
	}
	return kvs, g.Wait()
}

// Scan passes the pairs of a range to visit, a page at a time. Each page is as it was at
// some time since the call began, so a compaction does not disturb it.
func (e Etcd) Scan(ctx context.Context, key, end []byte, keysOnly bool, visit func(page *pb.RangeResponse) error) error {
	all := scan.Scan{Keys: keyspace.RangeOf(key, end), KeysOnly: keysOnly, Read: e.Range}
	for page, err := range all.Pages(ctx) {
		if err == nil {
			err = visit(page)
		}
		if err != nil {
			return err
		}
	}
	return nil
}
