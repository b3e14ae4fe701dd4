package simnet

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/internal/testutil/etcdfake"
)

// raft gives the endpoints of a cluster their roles. In the zero value, the first endpoint
// leads, and the others cost no more.
type raft struct {
	peerTrip        atomic.Int64 // a time.Duration
	leader          atomic.Int64 // an index of Endpoints
	elections       atomic.Uint64
	withholdsStatus atomic.Bool
}

// UseFollowers puts the endpoints a round trip apart. A write or a linearizable read then waits
// one such round trip for a quorum, and a follower adds another to ask its leader.
func (e *Etcd) UseFollowers(peerTrip time.Duration) { e.raft.peerTrip.Store(int64(peerTrip)) }

// Elect makes an endpoint the leader of a new Raft term. No request is lost.
func (e *Etcd) Elect(endpoint int) {
	e.raft.leader.Store(int64(endpoint))
	e.raft.elections.Add(1)
}

// Leader returns the endpoint that leads.
func (e *Etcd) Leader() *Endpoint { return &e.Endpoints[e.raft.leader.Load()] }

// WithholdStatus makes the cluster deny Status, as etcd does for a user without the root role.
func (e *Etcd) WithholdStatus() { e.raft.withholdsStatus.Store(true) }

// replicate delays each request as its endpoint's role requires, and reports the roles.
func (e *Etcd) replicate(at *Endpoint) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		if _, isStatus := req.(*pb.StatusRequest); isStatus && e.raft.withholdsStatus.Load() {
			return nil, rpctypes.ErrGRPCPermissionDenied
		}
		if isWrite(req) {
			at.Writes.Add(1)
		}
		peerTrip := time.Duration(e.raft.peerTrip.Load())
		_, asksTTL := req.(*pb.LeaseTimeToLiveRequest)
		needsQuorum := isWrite(req) || readsLinearizably(req)
		if (needsQuorum || asksTTL) && at.id != e.Leader().id {
			time.Sleep(peerTrip / 2)
			defer time.Sleep(peerTrip / 2)
		}
		if needsQuorum {
			time.Sleep(peerTrip)
		}
		resp, err := handle(ctx, req)
		if header := headerOf(resp); header != nil {
			header.RaftTerm += e.raft.elections.Load()
		}
		if st, isStatus := resp.(*pb.StatusResponse); isStatus && err == nil {
			st.Leader = e.Leader().id
			st.RaftTerm += e.raft.elections.Load()
		}
		return resp, err
	}
}

func isWrite(req any) bool {
	switch req := req.(type) {
	case *pb.TxnRequest:
		return etcdfake.Writes(req)
	case *pb.PutRequest, *pb.DeleteRangeRequest, *pb.LeaseGrantRequest, *pb.LeaseRevokeRequest:
		return true
	}
	return false
}

func readsLinearizably(req any) bool {
	switch req := req.(type) {
	case *pb.TxnRequest:
		return slices.ContainsFunc(slices.Concat(req.Success, req.Failure), isLinearizable)
	case *pb.RangeRequest:
		return !req.Serializable
	}
	return false
}
