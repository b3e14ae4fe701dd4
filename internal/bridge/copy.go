package bridge

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// This file is where the caller's memory ends and the server's begins. Over a
// connection, encoding separates the two. Here a write goes on after its caller has
// timed out and reused its buffer, and a response may refer to values that the server
// shares among all readers. So invoke copies each request and each response.
//
// The response to a list is the exception: the server must share none of its memory.
// The pairs have just been decoded from the members' responses, and another copy would
// cost a list 15 to 25% more CPU.

// copyResponse returns the response to req for a caller that may modify it.
func copyResponse[Resp proto.Message](req proto.Message, resp Resp) Resp {
	if r, ok := req.(*pb.RangeRequest); ok && len(r.GetRangeEnd()) > 0 {
		return resp
	}
	return proto.CloneOf(resp)
}

// keepAliveStream copies the responses of a stream. clientv3 builds the requests, and
// does not reuse them.
type keepAliveStream struct {
	pb.Lease_LeaseKeepAliveClient
}

// Recv implements pb.Lease_LeaseKeepAliveClient.
func (s keepAliveStream) Recv() (*pb.LeaseKeepAliveResponse, error) {
	resp, err := s.Lease_LeaseKeepAliveClient.Recv()
	return proto.CloneOf(resp), err
}

// maxCopiedBytes limits the keys and values in one response of a watch, unless one
// revision is larger. A watch that is not read holds two copied responses: one in its
// channel, and one that waits to be sent. All others share the server's memory.
const maxCopiedBytes = 8 << 10

// copyFirstEvents returns a copy of resp with the events of its first revisions. rest
// has the other events, which are not copied. It is nil if there are none.
func copyFirstEvents(resp *pb.WatchResponse) (first, rest *pb.WatchResponse) {
	size := 0
	for i, ev := range resp.Events {
		if size >= maxCopiedBytes && ev.Kv.GetModRevision() > resp.Events[i-1].Kv.GetModRevision() {
			first = proto.CloneOf(&pb.WatchResponse{Header: resp.Header, Events: resp.Events[:i]})
			first.Header.Revision = resp.Events[i-1].Kv.ModRevision // A caller may resume from the header.
			resp.Events = resp.Events[i:]
			return first, resp
		}
		size += len(ev.Kv.GetKey()) + len(ev.Kv.GetValue()) + len(ev.PrevKv.GetValue())
	}
	return proto.CloneOf(resp), nil
}
