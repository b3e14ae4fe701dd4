package metaetcd

import (
	"context"
	"errors"
	"io"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/lease"
)

// firstKeepAliveTimeout limits the wait for the first keep-alive response of a
// lease. clientv3 replaces this value with its default of 5 seconds.
const firstKeepAliveTimeout = time.Second

// Grant creates a lease that expires unless it is renewed within ttl seconds.
// The response has the granted TTL, which is longer than ttl if ttl is below
// etcd's minimum.
//
// Grant needs the coordinator and one member. Errors are as in etcd, including
// rpctypes.ErrLeaseTTLTooLarge.
func (c *Client) Grant(ctx context.Context, ttl int64) (*clientv3.LeaseGrantResponse, error) {
	return c.lessor.Grant(ctx, ttl)
}

// Revoke revokes a lease, and returns once its keys are deleted on all members.
// The keys are deleted at one revision, which the response carries. If the
// lease has more than 4,096 keys (fewer with a low Config.MemberTxnOps), they
// are deleted at several revisions, and the response carries the last.
//
// Revoke needs the coordinator and every member. It fails with
// rpctypes.ErrLeaseNotFound if the lease does not exist.
func (c *Client) Revoke(ctx context.Context, id clientv3.LeaseID) (*clientv3.LeaseRevokeResponse, error) {
	return c.lessor.Revoke(ctx, id)
}

// TimeToLive returns the remaining and the granted TTL of a lease, in seconds.
// The remaining TTL is -1 if the lease does not exist. This needs only the
// coordinator.
//
// With [clientv3.WithAttachedKeys], the response also lists the lease's keys in
// sorted order. That needs every member.
func (c *Client) TimeToLive(ctx context.Context, id clientv3.LeaseID, opts ...clientv3.LeaseOption) (*clientv3.LeaseTimeToLiveResponse, error) {
	return c.lessor.TimeToLive(ctx, id, opts...)
}

// Leases returns all leases, ordered by expiry. It needs only the coordinator.
func (c *Client) Leases(ctx context.Context) (*clientv3.LeaseLeasesResponse, error) {
	return c.lessor.Leases(ctx)
}

// KeepAlive renews a lease until ctx ends or the client is closed. The caller
// must drain the channel; responses are dropped while it is full.
//
// The channel is closed when ctx ends, the client is closed or the lease ends.
// It is also closed if no response arrives within the TTL, or within 5 seconds
// for the first one. The lease may then have expired.
//
// Renewals need only the coordinator, and are retried while it is unavailable.
// If the coordinator loses its data, the lease continues with its full TTL.
func (c *Client) KeepAlive(ctx context.Context, id clientv3.LeaseID) (<-chan *clientv3.LeaseKeepAliveResponse, error) {
	return c.lessor.KeepAlive(ctx, id)
}

// KeepAliveOnce renews a lease once. It fails with rpctypes.ErrLeaseNotFound if
// the lease has ended, and with a cluster's error if that cluster rejects the
// renewal. It waits while a cluster that it needs is unavailable.
func (c *Client) KeepAliveOnce(ctx context.Context, id clientv3.LeaseID) (*clientv3.LeaseKeepAliveResponse, error) {
	resp, err := c.lessor.KeepAliveOnce(ctx, id)
	// If the client stops before clientv3 has sent the request, clientv3 returns
	// the bare end of the stream and never reads the reason.
	if errors.Is(err, io.EOF) && c.process.Err() != nil {
		err = grpcError(c.process.Err())
	}
	return resp, err
}

// leaseServer implements etcd's Lease service on the meta cluster.
type leaseServer struct {
	pb.UnsafeLeaseServer
	p            *engine.Process
	nameClusters bool // see kvServer
}

func (s *leaseServer) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest) (resp *pb.LeaseGrantResponse, err error) {
	ctx, request := s.p.Begin(ctx, "LeaseGrant")
	defer func() { request.End(err) }()
	var call lease.Call
	err = s.p.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) error {
		header := e.Reads.StartHeader(ctx)
		id, ttl, err := call.Grant(ctx, e.Leases, r.ID, r.TTL)
		if err == nil {
			resp = &pb.LeaseGrantResponse{Header: header(ctx), ID: id, TTL: ttl}
		}
		return err
	})
	return resp, s.serviceError(ctx, err)
}

func (s *leaseServer) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest) (resp *pb.LeaseRevokeResponse, err error) {
	ctx, request := s.p.Begin(ctx, "LeaseRevoke")
	defer func() { request.End(err) }()
	var call lease.Call
	err = s.p.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) error {
		rev, err := call.Revoke(ctx, e.Leases, r.ID)
		switch {
		case err != nil:
			return err
		case rev == 0: // the lease had no keys
			resp = &pb.LeaseRevokeResponse{Header: e.Reads.StartHeader(ctx)(ctx)}
		default:
			resp = &pb.LeaseRevokeResponse{Header: e.Feeds.Header()}
			resp.Header.Revision = rev
		}
		return nil
	})
	return resp, s.serviceError(ctx, err)
}

func (s *leaseServer) LeaseTimeToLive(ctx context.Context, r *pb.LeaseTimeToLiveRequest) (resp *pb.LeaseTimeToLiveResponse, err error) {
	ctx, request := s.p.Begin(ctx, "LeaseTimeToLive")
	defer func() { request.End(err) }()
	err = s.p.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) error {
		if r.Keys { // A cross-member transaction is acknowledged before all of its keys are attached.
			if err := e.Reads.WaitAllClosed(ctx); err != nil {
				return err
			}
		}
		left, ttl, keys, err := e.Leases.TimeToLive(ctx, r.ID, r.Keys)
		if err == nil {
			resp = &pb.LeaseTimeToLiveResponse{Header: e.Feeds.KnownHeader(), ID: r.ID, TTL: left, GrantedTTL: ttl, Keys: keys}
		}
		return err
	})
	return resp, s.serviceError(ctx, err)
}

func (s *leaseServer) LeaseLeases(ctx context.Context, r *pb.LeaseLeasesRequest) (_ *pb.LeaseLeasesResponse, err error) {
	ctx, request := s.p.Begin(ctx, "LeaseLeases")
	defer func() { request.End(err) }()
	var ids []int64
	err = s.p.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) (err error) {
		ids, err = e.Leases.Leases(ctx)
		return err
	})
	if err != nil {
		return nil, s.serviceError(ctx, err)
	}
	resp := &pb.LeaseLeasesResponse{Header: s.p.Now().Feeds.KnownHeader(), Leases: make([]*pb.LeaseStatus, len(ids))}
	for i, id := range ids {
		resp.Leases[i] = &pb.LeaseStatus{ID: id}
	}
	return resp, nil
}

func (s *leaseServer) serviceError(ctx context.Context, err error) error {
	return nameCluster(ctx, s.nameClusters, grpcError(err))
}

var _ pb.LeaseServer = (*leaseServer)(nil)
