// Package bridge calls etcd's gRPC services in process. It adapts the generated
// server interfaces to the generated client interfaces, so that
// clientv3.NewKVFromKVClient and NewLeaseFromLeaseClient work without a network.
// [NewWatcher] implements clientv3.Watcher itself. The public client is built this
// way: for example, its Put is clientv3's own Put, which reaches package service by a
// function call.
//
// The bridge behaves like a connection, with these exceptions:
//
//   - Messages are copied instead of encoded; see copy.go. Only [WatchClient], which
//     no user of the library gets, passes them by pointer.
//   - Values in the caller's context, such as trace spans, reach the server.
//     Metadata does not leak: outgoing metadata becomes incoming, and the
//     server's context has no outgoing metadata.
//   - A unary call runs on the caller's goroutine and returns only when the
//     server does, so servers must honor their context.
//   - A server's error becomes the gRPC status error that a connection would deliver,
//     but errors.Is also matches the original error. The exceptions are io.EOF and
//     context errors, which do not unwrap; see toStatus.
//
// A stream uses one goroutine, for the server's handler, and ends when the
// handler returns. The handler's context ends with the caller's, so a handler
// that honors its context does not leak.
//
// [Server] is for code that uses a client's *grpc.ClientConn instead of its
// interfaces. It provides a real gRPC connection in memory, to which the exceptions
// above do not apply.
package bridge

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// KVClient returns a client that calls s. It is safe for concurrent use if s is.
func KVClient(s pb.KVServer) pb.KVClient { return kvClient{s, nil} }

// WatchClient returns a client that calls s. Its caller must modify neither a request
// that it has sent, nor the keys and values of an event. It is safe for concurrent use
// if s is.
func WatchClient(s pb.WatchServer) pb.WatchClient { return watchClient{s} }

// LeaseClient returns a client that calls s. It is safe for concurrent use if s is.
func LeaseClient(s pb.LeaseServer) pb.LeaseClient { return leaseClient{s, nil} }

type kvClient struct {
	s         pb.KVServer
	lifecycle *Lifecycle
}

func (c kvClient) Range(ctx context.Context, in *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	return invoke(ctx, c.lifecycle, pb.KV_Range_FullMethodName, c.s, pb.KVServer.Range, in, opts)
}

func (c kvClient) Put(ctx context.Context, in *pb.PutRequest, opts ...grpc.CallOption) (*pb.PutResponse, error) {
	return invoke(ctx, c.lifecycle, pb.KV_Put_FullMethodName, c.s, pb.KVServer.Put, in, opts)
}

func (c kvClient) DeleteRange(
	ctx context.Context, in *pb.DeleteRangeRequest, opts ...grpc.CallOption,
) (*pb.DeleteRangeResponse, error) {
	return invoke(ctx, c.lifecycle, pb.KV_DeleteRange_FullMethodName, c.s, pb.KVServer.DeleteRange, in, opts)
}

func (c kvClient) Txn(ctx context.Context, in *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	return invoke(ctx, c.lifecycle, pb.KV_Txn_FullMethodName, c.s, pb.KVServer.Txn, in, opts)
}

func (c kvClient) Compact(
	ctx context.Context, in *pb.CompactionRequest, opts ...grpc.CallOption,
) (*pb.CompactionResponse, error) {
	return invoke(ctx, c.lifecycle, pb.KV_Compact_FullMethodName, c.s, pb.KVServer.Compact, in, opts)
}

func (c kvClient) RangeStream(
	ctx context.Context, in *pb.RangeRequest, _ ...grpc.CallOption,
) (pb.KV_RangeStreamClient, error) {
	in = proto.CloneOf(in) // The responses are those of a list.
	cs, err := open(ctx, c.lifecycle, pb.KV_RangeStream_FullMethodName,
		func(ss serverEnd[pb.RangeRequest, pb.RangeStreamResponse]) error { return c.s.RangeStream(in, ss) })
	if err != nil {
		return nil, err
	}
	return cs, cs.CloseSend()
}

type watchClient struct{ s pb.WatchServer }

func (c watchClient) Watch(ctx context.Context, _ ...grpc.CallOption) (pb.Watch_WatchClient, error) {
	cs, err := open(ctx, nil, pb.Watch_Watch_FullMethodName,
		func(ss serverEnd[pb.WatchRequest, pb.WatchResponse]) error { return c.s.Watch(ss) })
	if err != nil {
		return nil, err
	}
	return cs, nil
}

type leaseClient struct {
	s         pb.LeaseServer
	lifecycle *Lifecycle
}

func (c leaseClient) LeaseGrant(
	ctx context.Context, in *pb.LeaseGrantRequest, opts ...grpc.CallOption,
) (*pb.LeaseGrantResponse, error) {
	return invoke(ctx, c.lifecycle, pb.Lease_LeaseGrant_FullMethodName, c.s, pb.LeaseServer.LeaseGrant, in, opts)
}

func (c leaseClient) LeaseRevoke(
	ctx context.Context, in *pb.LeaseRevokeRequest, opts ...grpc.CallOption,
) (*pb.LeaseRevokeResponse, error) {
	return invoke(ctx, c.lifecycle, pb.Lease_LeaseRevoke_FullMethodName, c.s, pb.LeaseServer.LeaseRevoke, in, opts)
}

func (c leaseClient) LeaseTimeToLive(
	ctx context.Context, in *pb.LeaseTimeToLiveRequest, opts ...grpc.CallOption,
) (*pb.LeaseTimeToLiveResponse, error) {
	return invoke(ctx, c.lifecycle, pb.Lease_LeaseTimeToLive_FullMethodName, c.s,
		pb.LeaseServer.LeaseTimeToLive, in, opts)
}

func (c leaseClient) LeaseLeases(
	ctx context.Context, in *pb.LeaseLeasesRequest, opts ...grpc.CallOption,
) (*pb.LeaseLeasesResponse, error) {
	return invoke(ctx, c.lifecycle, pb.Lease_LeaseLeases_FullMethodName, c.s, pb.LeaseServer.LeaseLeases, in, opts)
}

func (c leaseClient) LeaseKeepAlive(ctx context.Context, _ ...grpc.CallOption) (pb.Lease_LeaseKeepAliveClient, error) {
	cs, err := open(ctx, c.lifecycle, pb.Lease_LeaseKeepAlive_FullMethodName,
		func(ss serverEnd[pb.LeaseKeepAliveRequest, pb.LeaseKeepAliveResponse]) error {
			return c.s.LeaseKeepAlive(ss)
		})
	if err != nil {
		return nil, err
	}
	return keepAliveStream{cs}, nil
}
