package tracing

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// Coordinator is the coordinator's name in spans. Members use their own names.
const Coordinator = "coordinator"

// KV wraps kv to create a span for each request that has a traced caller. If t
// is nil, it returns kv.
func (t *Tracer) KV(kv pb.KVClient, cluster string) pb.KVClient {
	if t == nil {
		return kv
	}
	return &tracedKV{kv, t, cluster}
}

type tracedKV struct {
	pb.KVClient
	t       *Tracer
	cluster string
}

func (k *tracedKV) Range(ctx context.Context, in *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	return traced(ctx, k.t, k.cluster, "Range", k.KVClient.Range, in, opts)
}

func (k *tracedKV) Txn(ctx context.Context, in *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	return traced(ctx, k.t, k.cluster, "Txn", k.KVClient.Txn, in, opts)
}

func (k *tracedKV) Compact(
	ctx context.Context, in *pb.CompactionRequest, opts ...grpc.CallOption,
) (*pb.CompactionResponse, error) {
	return traced(ctx, k.t, k.cluster, "Compact", k.KVClient.Compact, in, opts)
}

// Lease is like KV for the Lease service. Keep-alive streams have no spans.
func (t *Tracer) Lease(lease pb.LeaseClient, cluster string) pb.LeaseClient {
	if t == nil {
		return lease
	}
	return &tracedLease{lease, t, cluster}
}

type tracedLease struct {
	pb.LeaseClient
	t       *Tracer
	cluster string
}

func (l *tracedLease) LeaseGrant(
	ctx context.Context, in *pb.LeaseGrantRequest, opts ...grpc.CallOption,
) (*pb.LeaseGrantResponse, error) {
	return traced(ctx, l.t, l.cluster, "LeaseGrant", l.LeaseClient.LeaseGrant, in, opts)
}

func (l *tracedLease) LeaseRevoke(
	ctx context.Context, in *pb.LeaseRevokeRequest, opts ...grpc.CallOption,
) (*pb.LeaseRevokeResponse, error) {
	return traced(ctx, l.t, l.cluster, "LeaseRevoke", l.LeaseClient.LeaseRevoke, in, opts)
}

func (l *tracedLease) LeaseTimeToLive(
	ctx context.Context, in *pb.LeaseTimeToLiveRequest, opts ...grpc.CallOption,
) (*pb.LeaseTimeToLiveResponse, error) {
	return traced(ctx, l.t, l.cluster, "LeaseTimeToLive", l.LeaseClient.LeaseTimeToLive, in, opts)
}

func (l *tracedLease) LeaseLeases(
	ctx context.Context, in *pb.LeaseLeasesRequest, opts ...grpc.CallOption,
) (*pb.LeaseLeasesResponse, error) {
	return traced(ctx, l.t, l.cluster, "LeaseLeases", l.LeaseClient.LeaseLeases, in, opts)
}

func traced[Req, Resp any](
	ctx context.Context, t *Tracer, cluster, method string, call func(context.Context, *Req, ...grpc.CallOption) (*Resp, error), in *Req, opts []grpc.CallOption,
) (*Resp, error) {
	ctx, span := t.startClusterSpan(ctx, cluster, method)
	resp, err := call(ctx, in, opts...)
	span.End(err)
	return resp, err
}
