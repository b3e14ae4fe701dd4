package bridge

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

func clientResponse(resp *pb.WatchResponse) clientv3.WatchResponse {
	return clientv3.WatchResponse{
		Header:          resp.Header,
		Events:          resp.Events,
		CompactRevision: resp.CompactRevision,
		Created:         resp.Created,
		Canceled:        resp.Canceled,
		CancelReason:    resp.CancelReason,
	}
}

// failureResponse returns a response whose Err is err, in clientv3's form.
//
// The exported fields of a response can carry only an error's text, and callers
// need its type and its gRPC code. So failureResponse lets clientv3 build the
// response, as it does for a stream that it cannot open. If another version of
// clientv3 does not, the response has the text.
//
//nolint:contextcheck,nolintlint // it waits for no server; this hides it from its callers' checks
func failureResponse(err error) clientv3.WatchResponse {
	client := &failingClient{err: err}
	client.watcher = clientv3.NewWatchFromWatchClient(client, nil)
	if resp := <-client.watcher.Watch(context.Background(), ""); resp.Err() != nil {
		return resp
	}
	return clientv3.WatchResponse{Header: &pb.ResponseHeader{}, Canceled: true, CancelReason: rpctypes.ErrorDesc(err)}
}

// failingClient fails to open the stream of a watcher.
type failingClient struct {
	watcher clientv3.Watcher
	err     error
}

// Watch implements pb.WatchClient. It closes the watcher first, which would
// otherwise retry after some errors.
func (c *failingClient) Watch(ctx context.Context, _ ...grpc.CallOption) (pb.Watch_WatchClient, error) {
	go func() { _ = c.watcher.Close() }() // Close ends ctx, and waits for this call.
	<-ctx.Done()
	return nil, c.err
}
