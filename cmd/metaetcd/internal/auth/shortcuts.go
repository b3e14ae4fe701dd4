package auth

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/etcdserver/txn"
)

// This file has the cases in which a request need not wait for a member to supply
// the users and roles.

// unprotected reports whether authentication has never been enabled, as far as
// this server knows. Enabling it then changes the topology.
func (s *Service) unprotected() bool {
	v, _ := s.views.last()
	return (v == nil || !v.data.enabled) && s.cfg.Storage.Unprotected()
}

// noticesTopology reports whether a request cannot succeed in a version of the
// topology that was replaced before it began.
func noticesTopology(req any) bool {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return !r.Serializable
	case *pb.TxnRequest:
		return !txn.IsTxnSerializable(r)
	case *pb.PutRequest, *pb.DeleteRangeRequest, *pb.LeaseGrantRequest, *pb.LeaseRevokeRequest, *pb.LeaseLeasesRequest:
		return true
	}
	return false
}

// mayRunAhead reports whether a request may run during its check, which saves a
// round trip. It must have no effect and a small response, and authentication must
// have been disabled at the last read.
func (s *Service) mayRunAhead(req any) bool {
	if r, ok := req.(*pb.RangeRequest); !ok || len(r.RangeEnd) > 0 {
		return false
	}
	v, trusted := s.views.last()
	return !trusted && (s.unprotected() || v != nil && !v.data.enabled)
}

// viewWithoutMembers returns the view for a request that needs only the coordinator.
// It returns the current view, unless no member supplies it in time.
func (s *Service) viewWithoutMembers(ctx context.Context) (*view, error) {
	if s.unprotected() {
		if v, err := s.copies.currentUnlessLate(ctx, patience); err == nil && s.unprotected() {
			return v, nil
		}
	}
	if v, err := s.views.currentUnlessLate(ctx, patience); err == nil {
		return v, nil
	}
	if v, err := s.copies.current(ctx); err == nil {
		return v, nil
	}
	return s.views.current(ctx)
}
