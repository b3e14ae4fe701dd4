package wire

import (
	"context"
	"errors"
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
)

// An interceptor or a service configuration may limit the message size of a
// client, and no call option overrides that. This file reads a response that
// exceeds the limit in chunks, all at one revision.

// maxChunkedAttempts limits how often a chunked read without a fixed revision
// starts over because of a compaction.
const maxChunkedAttempts = 3

// retryIfCompacted calls read, and calls it again if a compaction removes the revision that it was
// reading. It does not retry if fixedRev is set, which means that the request names its revision.
func retryIfCompacted[T any](fixedRev bool, read func() (T, error)) (T, error) {
	for try := 1; ; try++ {
		v, err := read()
		if fixedRev || !errors.Is(err, rpctypes.ErrGRPCCompacted) || try == maxChunkedAttempts {
			return v, err
		}
	}
}

// messageTooLarge reports whether a response, or possibly the request, exceeded
// a message size limit.
func messageTooLarge(err error) bool {
	return status.Code(err) == codes.ResourceExhausted && strings.Contains(status.Convert(err).Message(), " large")
}

// rangeInChunks is Range for a response that is too large. It reads the
// matching keys first, and then their values.
func (k *kv) rangeInChunks(ctx context.Context, in *pb.RangeRequest) (*pb.RangeResponse, error) {
	keys := proto.CloneOf(in)
	keys.KeysOnly = true
	resp, err := k.rangeWhole(ctx, keys)
	if messageTooLarge(err) && in.SortTarget == pb.RangeRequest_KEY && in.SortOrder != pb.RangeRequest_DESCEND {
		resp, err = k.rangeInPages(ctx, keys)
	}
	if err != nil || len(resp.Kvs) == 0 || in.KeysOnly {
		return resp, err
	}
	at := in.Revision
	if at == 0 {
		at = resp.Header.Revision
	}
	values := &pb.TxnRequest{}
	for _, kv := range resp.Kvs {
		values.Success = append(values.Success,
			request.Range(&pb.RangeRequest{Key: kv.Key, Revision: at, Serializable: true}))
	}
	var kvs []*mvccpb.KeyValue
	for some := range slices.Chunk(values.Success, maxChunkKeys) {
		got, err := k.Txn(ctx, &pb.TxnRequest{Success: some})
		// This server has not reached the revision yet, so repeat the reads linearizably.
		if errors.Is(err, rpctypes.ErrGRPCFutureRev) {
			got, err = k.Txn(ctx, &pb.TxnRequest{Success: linearizable(some)})
		}
		if err != nil {
			return nil, err
		}
		for _, r := range got.Responses {
			kvs = append(kvs, r.GetResponseRange().GetKvs()...)
		}
	}
	if len(kvs) != len(resp.Kvs) {
		return nil, status.Error(codes.DataLoss, "metaetcd: keys and values of one revision differ")
	}
	resp.Kvs = kvs
	return resp, nil
}

// maxPageKeys is the number of keys that rangeInPages requests in its first page.
const maxPageKeys = 1 << 15

// rangeInPages reads a range in ascending key order, page by page at one
// revision. It halves the pages until they fit into a message.
func (k *kv) rangeInPages(ctx context.Context, in *pb.RangeRequest) (all *pb.RangeResponse, _ error) {
	page := proto.CloneOf(in)
	for page.Limit = maxPageKeys; ; {
		if in.Limit > 0 {
			page.Limit = min(page.Limit, in.Limit-int64(len(all.GetKvs())))
		}
		got, err := k.rangeWhole(ctx, page)
		switch {
		case messageTooLarge(err) && page.Limit > 1:
			page.Limit /= 2
			continue
		case errors.Is(err, rpctypes.ErrGRPCFutureRev) && page.Serializable:
			// This server has not reached the revision yet, so repeat the read linearizably.
			page.Serializable = false
			continue
		case err != nil:
			return nil, err
		case all == nil:
			all = got
		default:
			all.Kvs = append(all.Kvs, got.Kvs...)
			all.More = got.More
		}
		if !all.More || int64(len(all.Kvs)) == in.Limit {
			return all, nil
		}
		if page.Revision <= 0 {
			page.Revision = all.Header.Revision
		}
		page.Key = append(slices.Clip(all.Kvs[len(all.Kvs)-1].Key), 0)
	}
}

// maxChunkKeys is the most values that rangeInChunks reads in one request.
const maxChunkKeys = 16

// txnInChunks is Txn for a read-only transaction whose response is too large. It splits the
// operations into two transactions, and reads the second at the revision of the first.
func (k *kv) txnInChunks(ctx context.Context, in *pb.TxnRequest) (*pb.TxnResponse, error) {
	if len(in.Success) == 1 {
		r, err := k.Range(ctx, in.Success[0].GetRequestRange())
		if err != nil {
			return nil, err
		}
		h := r.Header
		r.Header = nil
		return &pb.TxnResponse{
			Header:    h,
			Succeeded: true,
			Responses: []*pb.ResponseOp{{Response: &pb.ResponseOp_ResponseRange{ResponseRange: r}}},
		}, nil
	}
	half := len(in.Success) / 2
	first, err := k.Txn(ctx, &pb.TxnRequest{Success: in.Success[:half]})
	if err != nil {
		return nil, err
	}
	rest := make([]*pb.RequestOp, 0, len(in.Success)-half)
	for _, op := range in.Success[half:] {
		r := proto.CloneOf(op.GetRequestRange())
		if r.Revision == 0 {
			r.Revision = first.Header.Revision
		}
		rest = append(rest, request.Range(r))
	}
	second, err := k.Txn(ctx, &pb.TxnRequest{Success: rest})
	if errors.Is(err, rpctypes.ErrGRPCFutureRev) {
		second, err = k.Txn(ctx, &pb.TxnRequest{Success: linearizable(rest)})
	}
	if err != nil {
		return nil, err
	}
	first.Responses = append(first.Responses, second.Responses...)
	return first, nil
}

// divisible reports whether a transaction consists only of ranges, so that it
// can be read in chunks.
func divisible(in *pb.TxnRequest) bool {
	return len(in.Compare) == 0 && len(in.Success) > 0 &&
		!slices.ContainsFunc(in.Success, func(op *pb.RequestOp) bool { return op.GetRequestRange() == nil })
}

// linearizable returns linearizable copies of the ranges.
func linearizable(ops []*pb.RequestOp) []*pb.RequestOp {
	out := make([]*pb.RequestOp, len(ops))
	for i, op := range ops {
		r := proto.CloneOf(op.GetRequestRange())
		r.Serializable = false
		out[i] = request.Range(r)
	}
	return out
}
