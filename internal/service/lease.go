package service

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/metaetcd/metaetcd/internal/engine"
	"github.com/metaetcd/metaetcd/internal/lease"
)

// Lease implements etcd's Lease service on the meta cluster.
type Lease struct {
	pb.UnsafeLeaseServer
	Process *engine.Process
	Errors  Errors
}

// LeaseGrant implements pb.LeaseServer.
func (s *Lease) LeaseGrant(ctx context.Context, r *pb.LeaseGrantRequest) (resp *pb.LeaseGrantResponse, err error) {
	ctx, request := s.Process.Begin(ctx, "LeaseGrant")
	defer func() { request.End(err) }()
	var call lease.Call
	err = s.Process.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) error {
		header := e.Reads.StartHeader(ctx)
		id, ttl, err := call.Grant(ctx, e.Leases, r.ID, r.TTL)
		if err == nil {
			resp = &pb.LeaseGrantResponse{Header: header(ctx), ID: id, TTL: ttl}
		}
		return err
	})
	return resp, s.Errors.OfRequest(ctx, err)
}

// LeaseRevoke implements pb.LeaseServer.
func (s *Lease) LeaseRevoke(ctx context.Context, r *pb.LeaseRevokeRequest) (resp *pb.LeaseRevokeResponse, err error) {
	ctx, request := s.Process.Begin(ctx, "LeaseRevoke")
	defer func() { request.End(err) }()
	var call lease.Call
	err = s.Process.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) error {
		rev, err := call.Revoke(ctx, e.Leases, e.Reads, r.ID)
		if err == nil {
			resp = &pb.LeaseRevokeResponse{Header: e.Feeds.HeaderAt(rev)}
		}
		return err
	})
	return resp, s.Errors.OfRequest(ctx, err)
}

// LeaseTimeToLive implements pb.LeaseServer.
func (s *Lease) LeaseTimeToLive(
	ctx context.Context, r *pb.LeaseTimeToLiveRequest,
) (resp *pb.LeaseTimeToLiveResponse, err error) {
	ctx, request := s.Process.Begin(ctx, "LeaseTimeToLive")
	defer func() { request.End(err) }()
	err = s.Process.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) error {
		if r.Keys { // A cross-member transaction is acknowledged before all of its keys are attached.
			if err := e.Reads.WaitAllClosed(ctx); err != nil {
				return err
			}
		}
		left, ttl, keys, err := e.Leases.TimeToLive(ctx, r.ID, r.Keys)
		if err == nil {
			resp = &pb.LeaseTimeToLiveResponse{
				Header:     e.Feeds.PresentHeader(),
				ID:         r.ID,
				TTL:        left,
				GrantedTTL: ttl,
				Keys:       keys,
			}
		}
		return err
	})
	return resp, s.Errors.OfRequest(ctx, err)
}

// LeaseLeases implements pb.LeaseServer.
func (s *Lease) LeaseLeases(ctx context.Context, r *pb.LeaseLeasesRequest) (_ *pb.LeaseLeasesResponse, err error) {
	ctx, request := s.Process.Begin(ctx, "LeaseLeases")
	defer func() { request.End(err) }()
	var ids []int64
	err = s.Process.Serve(ctx, r, func(ctx context.Context, e *engine.Engine) (err error) {
		ids, err = e.Leases.Leases(ctx)
		return err
	})
	if err != nil {
		return nil, s.Errors.OfRequest(ctx, err)
	}
	resp := &pb.LeaseLeasesResponse{
		Header: s.Process.Now().Feeds.PresentHeader(),
		Leases: make([]*pb.LeaseStatus, len(ids)),
	}
	for i, id := range ids {
		resp.Leases[i] = &pb.LeaseStatus{ID: id}
	}
	return resp, nil
}

var _ pb.LeaseServer = (*Lease)(nil)
