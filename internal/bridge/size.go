package bridge

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/internal/etcd/request"
)

// Over a connection, a limit on the size of messages protects the server's memory. Here the
// server would copy a request of any size several times before a member refuses it. So a
// large request is checked before the first copy.

// maxUncheckedBytes is twice the size of the largest message that etcd accepts by default.
const maxUncheckedBytes = 4 << 20

// SizeChecker knows how large a request may be.
type SizeChecker interface {
	// CheckSize returns an error if a request with the keys of req cannot have size bytes.
	// It does not retain req.
	CheckSize(ctx context.Context, req *pb.TxnRequest, size int) error
}

// NewKV is clientv3.NewKVFromKVClient, but fails the large requests that limit refuses.
func NewKV(remote pb.KVClient, limit SizeChecker, cli *clientv3.Client) clientv3.KV {
	return limitedKV{clientv3.NewKVFromKVClient(limitedClient{remote, limit}, cli), limit}
}

type limitedKV struct {
	clientv3.KV
	limit SizeChecker
}

// Put checks the size before clientv3 converts the value to bytes.
func (kv limitedKV) Put(ctx context.Context, key, val string, opts ...clientv3.OpOption) (*clientv3.PutResponse, error) {
	if size := len(key) + len(val); size > maxUncheckedBytes {
		if err := kv.limit.CheckSize(ctx, request.Only(request.Put(&pb.PutRequest{Key: []byte(key)})), size); err != nil {
			return nil, clientv3.ContextError(ctx, err)
		}
	}
	return kv.KV.Put(ctx, key, val, opts...)
}

type limitedClient struct {
	pb.KVClient
	limit SizeChecker
}

func (c limitedClient) Range(ctx context.Context, in *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	if err := c.checkOp(ctx, len(in.Key)+len(in.RangeEnd), func() *pb.RequestOp { return request.Range(in) }); err != nil {
		return nil, err
	}
	return c.KVClient.Range(ctx, in, opts...)
}

func (c limitedClient) Put(ctx context.Context, in *pb.PutRequest, opts ...grpc.CallOption) (*pb.PutResponse, error) {
	if err := c.checkOp(ctx, len(in.Key)+len(in.Value), func() *pb.RequestOp { return request.Put(in) }); err != nil {
		return nil, err
	}
	return c.KVClient.Put(ctx, in, opts...)
}

func (c limitedClient) DeleteRange(
	ctx context.Context, in *pb.DeleteRangeRequest, opts ...grpc.CallOption,
) (*pb.DeleteRangeResponse, error) {
	if err := c.checkOp(ctx, len(in.Key)+len(in.RangeEnd), func() *pb.RequestOp { return request.Delete(in) }); err != nil {
		return nil, err
	}
	return c.KVClient.DeleteRange(ctx, in, opts...)
}

func (c limitedClient) Txn(ctx context.Context, in *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	if size := proto.Size(in); size > maxUncheckedBytes {
		if err := c.limit.CheckSize(ctx, in, size); err != nil {
			return nil, err
		}
	}
	return c.KVClient.Txn(ctx, in, opts...)
}

// checkOp checks a request of one operation, which it builds only if the request is large.
func (c limitedClient) checkOp(ctx context.Context, size int, op func() *pb.RequestOp) error {
	if size <= maxUncheckedBytes {
		return nil
	}
	return c.limit.CheckSize(ctx, request.Only(op()), size)
}
