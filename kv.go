package metaetcd

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// Put stores a value at a key, and returns once the write has committed on the
// key's member. The revision in the response is the key's new ModRevision.
//
// It accepts the options of [clientv3.OpPut]. It fails with [ErrReservedKey] or
// with etcd's errors, including rpctypes.ErrEmptyKey, ErrKeyNotFound (with
// WithIgnoreValue), ErrLeaseNotFound, ErrRequestTooLarge, and ErrNoSpace if the
// key's member is full.
//
// If ctx ends or the client is closed before Put returns, the write may still
// commit. See [ErrUnknownOutcome].
func (c *Client) Put(ctx context.Context, key, val string, opts ...clientv3.OpOption) (*clientv3.PutResponse, error) {
	return c.KV.Put(ctx, key, val, opts...)
}

// Get reads a key or, with [clientv3.WithRange], WithPrefix or WithFromKey, a
// range of keys across all members. All keys are read at one revision: the one
// in the response header, or the one given with [clientv3.WithRev].
//
// Get is linearizable: it reflects every write that was acknowledged before the
// call. With [clientv3.WithSerializable] it skips the coordinator and reflects
// the writes that this process knows of; see [Client.ClosedRevision].
//
// Limits, sorting, filters and errors are as in etcd, including
// rpctypes.ErrCompacted and ErrFutureRev.
func (c *Client) Get(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	return c.KV.Get(ctx, key, opts...)
}

// GetStream is like Get, but delivers the result in chunks, all read at one
// revision. Keys arrive in order, and the last chunk carries the header, More
// and Count.
//
// Like etcd, it rejects revision filters and any order other than by key. If
// the revision is compacted during the stream, the stream ends with
// rpctypes.ErrCompacted.
func (c *Client) GetStream(ctx context.Context, key string, opts ...clientv3.OpOption) (clientv3.GetStreamChan, error) {
	return c.KV.GetStream(ctx, key, opts...)
}

// Delete deletes a key or, with [clientv3.WithRange], WithPrefix or
// WithFromKey, a range of keys across all members, at one revision. A delete
// that matches no key uses no revision.
//
// Options and errors are as in etcd. See [Client.Put] for what happens if ctx
// ends.
func (c *Client) Delete(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.DeleteResponse, error) {
	return c.KV.Delete(ctx, key, opts...)
}

// Txn begins a transaction. Its compares, reads and writes may involve any
// members, and it takes effect atomically, at one revision. Config.MaxTxnOps
// limits its operations, by default to 128 as in etcd.
//
// If all compares and writes are on one member, the transaction costs the same
// as a Put. Otherwise it locks the slots of its keys; see
// docs/architecture/transactions.md.
//
// Errors are as in etcd. See [Client.Put] for what happens if ctx ends.
func (c *Client) Txn(ctx context.Context) clientv3.Txn { return c.KV.Txn(ctx) }

// Do runs a Get, Put, Delete or Txn operation like the method of that name.
func (c *Client) Do(ctx context.Context, op clientv3.Op) (clientv3.OpResponse, error) {
	return c.KV.Do(ctx, op)
}

// Compact discards the history before rev on all members. Afterwards, reads and
// watches at older revisions fail with rpctypes.ErrCompacted in every process.
// Compact itself fails with ErrCompacted if rev is already compacted, and with
// ErrFutureRev if rev is in the future. Some process must call Compact
// regularly, or set Config.AutoCompaction.
//
// Compact waits for all members. If ctx ends before a member responds, the next
// compaction discards that member's history. With
// [clientv3.WithCompactPhysical], Compact also waits until the space is free.
func (c *Client) Compact(ctx context.Context, rev int64, opts ...clientv3.CompactOption) (*clientv3.CompactResponse, error) {
	return c.KV.Compact(ctx, rev, opts...)
}

// kvServer implements etcd's KV service on the meta cluster.
type kvServer struct {
	pb.UnsafeKVServer
	p         *engine.Process
	maxTxnOps int // Config.MaxTxnOps
	// nameClusters makes errors name the cluster that they come from. It is
	// false for callers that expect etcd's exact errors.
	nameClusters bool
}

func (s *kvServer) Range(ctx context.Context, r *pb.RangeRequest) (resp *pb.RangeResponse, err error) {
	ctx, request := s.p.Begin(ctx, "Range")
	defer func() { request.End(err) }()
	if err := translate.ValidateRange(r); err != nil {
		return nil, err
	}
	err = s.p.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) (err error) {
		within, done := e.WithRangeTimeout(ctx, r.Key, r.RangeEnd)
		resp, err = e.Reads.Range(within, r)
		return done(err)
	})
	return resp, s.serviceError(ctx, err)
}

// RangeStream sends a range in chunks, all read at one revision. The last chunk
// carries the header, More and Count.
func (s *kvServer) RangeStream(r *pb.RangeRequest, out pb.KV_RangeStreamServer) (err error) {
	ctx, request := s.p.Begin(out.Context(), "RangeStream")
	defer func() { request.End(err) }()
	if err := translate.ValidateRangeStream(r); err != nil {
		return err
	}
	stream := read.NewStream(r, func(resp *pb.RangeResponse) error { return out.Send(&pb.RangeStreamResponse{RangeResponse: resp}) })
	err = s.p.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) error {
		within, done := e.WithRangeTimeout(ctx, r.Key, r.RangeEnd)
		return done(stream(within, e.Reads))
	})
	return s.serviceError(ctx, err)
}

func (s *kvServer) Put(ctx context.Context, r *pb.PutRequest) (resp *pb.PutResponse, err error) {
	ctx, request := s.p.Begin(ctx, "Put")
	defer func() { request.End(err) }()
	if err := translate.ValidatePut(r); err != nil {
		return nil, err
	}
	err = s.p.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) (err error) {
		resp, err = e.Writes.Put(ctx, r)
		return err
	})
	return resp, s.serviceError(ctx, err)
}

func (s *kvServer) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (_ *pb.DeleteRangeResponse, err error) {
	ctx, request := s.p.Begin(ctx, "DeleteRange")
	defer func() { request.End(err) }()
	if err := translate.ValidateDeleteRange(r); err != nil {
		return nil, err
	}
	resp, err := s.txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}}})
	if err != nil {
		return nil, err
	}
	del := resp.Responses[0].GetResponseDeleteRange()
	del.Header = resp.Header
	return del, nil
}

func (s *kvServer) Txn(ctx context.Context, r *pb.TxnRequest) (_ *pb.TxnResponse, err error) {
	ctx, request := s.p.Begin(ctx, "Txn")
	defer func() { request.End(err) }()
	if err := translate.ValidateTxn(r, s.maxTxnOps); err != nil {
		return nil, err
	}
	return s.txn(ctx, r)
}

// txn runs a validated transaction.
func (s *kvServer) txn(ctx context.Context, r *pb.TxnRequest) (resp *pb.TxnResponse, err error) {
	err = s.p.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) (err error) {
		resp, err = e.Writes.Do(ctx, r)
		return err
	})
	return resp, s.serviceError(ctx, err)
}

// Compact implements pb.KVServer. See [engine.Engine.Compact].
func (s *kvServer) Compact(ctx context.Context, r *pb.CompactionRequest) (_ *pb.CompactionResponse, err error) {
	ctx, request := s.p.Begin(ctx, "Compact")
	defer func() { request.End(err) }()
	h, err := s.p.ServeCompact(ctx, r)
	if err != nil {
		return nil, s.serviceError(ctx, err)
	}
	return &pb.CompactionResponse{Header: h}, nil
}

// serviceError converts the error of a request to the one that the service
// returns.
func (s *kvServer) serviceError(ctx context.Context, err error) error {
	return nameCluster(ctx, s.nameClusters, grpcError(err))
}

var _ pb.KVServer = (*kvServer)(nil)
