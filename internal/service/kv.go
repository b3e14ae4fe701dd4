package service

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/kv/read"
	"github.com/metaetcd/metaetcd/internal/kv/translate"
)

// KV implements etcd's KV service on the meta cluster.
type KV struct {
	pb.UnsafeKVServer
	Process   *engine.Process
	Errors    Errors
	MaxTxnOps int // the limit for a caller's transaction
}

// Range implements pb.KVServer.
func (s *KV) Range(ctx context.Context, r *pb.RangeRequest) (resp *pb.RangeResponse, err error) {
	ctx, request := s.Process.Begin(ctx, "Range")
	defer func() { request.End(err) }()
	r = translate.ZeroKeyAsRange(r)
	if err := translate.ValidateRange(r); err != nil {
		return nil, err
	}
	err = s.Process.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) (err error) {
		within, done := e.WithRangeTimeout(ctx, r.Key, r.RangeEnd)
		resp, err = e.Reads.Range(within, r)
		return done(err)
	})
	return resp, s.Errors.OfRequest(ctx, err)
}

// RangeStream sends a range in chunks, all read at one revision. The last chunk
// carries the header, More and Count.
func (s *KV) RangeStream(r *pb.RangeRequest, out pb.KV_RangeStreamServer) (err error) {
	ctx, request := s.Process.Begin(out.Context(), "RangeStream")
	defer func() { request.End(err) }()
	r = translate.ZeroKeyAsRange(r)
	if err := translate.ValidateRangeStream(r); err != nil {
		return err
	}
	stream := read.NewStream(r, func(resp *pb.RangeResponse) error {
		return out.Send(&pb.RangeStreamResponse{RangeResponse: resp})
	})
	err = s.Process.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) error {
		within, done := e.WithRangeTimeout(ctx, r.Key, r.RangeEnd)
		return done(stream(within, e.Reads))
	})
	return s.Errors.OfRequest(ctx, err)
}

// Put implements pb.KVServer.
func (s *KV) Put(ctx context.Context, r *pb.PutRequest) (resp *pb.PutResponse, err error) {
	ctx, request := s.Process.Begin(ctx, "Put")
	defer func() { request.End(err) }()
	if err := translate.ValidatePut(r); err != nil {
		return nil, err
	}
	err = s.Process.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) (err error) {
		resp, err = e.Writes.Put(ctx, r)
		return err
	})
	return resp, s.Errors.OfRequest(ctx, err)
}

// DeleteRange implements pb.KVServer.
func (s *KV) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (_ *pb.DeleteRangeResponse, err error) {
	ctx, request := s.Process.Begin(ctx, "DeleteRange")
	defer func() { request.End(err) }()
	r = translate.ZeroKeyAsRange(r)
	if err := translate.ValidateDeleteRange(r); err != nil {
		return nil, err
	}
	resp, err := s.txn(ctx,
		&pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}}})
	if err != nil {
		return nil, err
	}
	del := resp.Responses[0].GetResponseDeleteRange()
	del.Header = resp.Header
	return del, nil
}

// Txn implements pb.KVServer.
func (s *KV) Txn(ctx context.Context, r *pb.TxnRequest) (_ *pb.TxnResponse, err error) {
	ctx, request := s.Process.Begin(ctx, "Txn")
	defer func() { request.End(err) }()
	r = translate.ZeroKeyAsRange(r)
	if err := translate.ValidateTxn(r, s.MaxTxnOps); err != nil {
		return nil, err
	}
	return s.txn(ctx, r)
}

// txn runs a validated transaction.
func (s *KV) txn(ctx context.Context, r *pb.TxnRequest) (resp *pb.TxnResponse, err error) {
	err = s.Process.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) (err error) {
		resp, err = e.Writes.Do(ctx, r)
		return err
	})
	return resp, s.Errors.OfRequest(ctx, err)
}

// CheckSize implements bridge.SizeChecker.
func (s *KV) CheckSize(ctx context.Context, r *pb.TxnRequest, size int) error {
	r = translate.ZeroKeyAsRange(r)
	if err := translate.ValidateTxn(r, s.MaxTxnOps); err != nil {
		return err
	}
	err := s.Process.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) error { return e.CheckSize(ctx, r, size) })
	return s.Errors.OfRequest(ctx, err)
}

// Compact implements pb.KVServer. See [engine.Engine.Compact].
func (s *KV) Compact(ctx context.Context, r *pb.CompactionRequest) (_ *pb.CompactionResponse, err error) {
	ctx, request := s.Process.Begin(ctx, "Compact")
	defer func() { request.End(err) }()
	h, err := s.Process.ServeCompact(ctx, r)
	if err != nil {
		return nil, s.Errors.OfRequest(ctx, err)
	}
	return &pb.CompactionResponse{Header: h}, nil
}

var _ pb.KVServer = (*KV)(nil)
