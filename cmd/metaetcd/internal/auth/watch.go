package auth

import (
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// watchStream rejects the watchers that are not permitted. As in etcd, the
// stream and its other watchers go on.
//
// Clients match responses to create requests by their order. So watchStream
// does not respond itself. It replaces the request with one for a negative
// revision, which the Watch service rejects in its turn, and then corrects the
// reason.
type watchStream struct {
	grpc.ServerStream
	service *Service

	mu      sync.Mutex
	reasons []string // one for each pending request for a negative revision
}

// reasonNegative is the Watch service's reason for rejecting such a request.
var reasonNegative = rpctypes.ErrCompacted.Error()

// RecvMsg implements grpc.ServerStream.
func (s *watchStream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	req, _ := m.(*pb.WatchRequest)
	create := req.GetCreateRequest()
	if create == nil { // the other requests concern only existing watchers
		return nil
	}
	reason := reasonNegative
	if create.StartRevision >= 0 {
		_, err := s.service.check(s.Context(), create)
		if err == nil || status.Code(err) == codes.Unavailable || s.Context().Err() != nil {
			return err // the client resumes a broken stream, but not a rejected watcher
		}
		reason = err.Error()
		create.Reset()
		create.StartRevision = -1
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.reasons = append(s.reasons, reason)
	return nil
}

// SendMsg implements grpc.ServerStream.
func (s *watchStream) SendMsg(m any) error {
	if resp, ok := m.(*pb.WatchResponse); ok && resp.Created && resp.WatchId == clientv3.InvalidWatchID && resp.CancelReason == reasonNegative {
		s.mu.Lock()
		if len(s.reasons) > 0 {
			resp.CancelReason, s.reasons = s.reasons[0], s.reasons[1:]
		}
		s.mu.Unlock()
	}
	return s.ServerStream.SendMsg(m)
}
