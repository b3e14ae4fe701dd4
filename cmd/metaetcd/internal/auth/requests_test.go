package auth_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/protobuf/proto"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"github.com/metaetcd/metaetcd/internal/format"
)

// These leases have a key that ann may write, only read, and not even read.
const ownLease, sharedLease, foreignLease = 1, 2, 3

var own, shared, inbox, foreign = []byte("/ann/1"), []byte("/shared/1"), []byte("/inbox/1"), []byte("/bob/1")

func nestedPut(r *pb.PutRequest) *pb.TxnRequest {
	inner := &pb.TxnRequest{Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: r}}}}
	return &pb.TxnRequest{Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: inner}}}}
}

func leader(key []byte, lease int64) *v3electionpb.LeaderKey {
	return &v3electionpb.LeaderKey{Name: []byte("/ann"), Key: key, Lease: lease}
}

func TestPermissionsOfRequests(t *testing.T) {
	onSite(t, func(t *testing.T, site *site) {
		s := site.start()
		root, ann, _ := s.protect()
		s.grant(root, ownLease, "/ann/own")
		s.grant(root, sharedLease, "/ann/shared", string(shared))
		s.grant(root, foreignLease, string(foreign))
		for _, c := range []struct{ allowed, denied proto.Message }{
			{&pb.RangeRequest{Key: shared}, &pb.RangeRequest{Key: inbox}},
			{&pb.RangeRequest{Key: own, RangeEnd: []byte("/ann0")}, &pb.RangeRequest{Key: own, RangeEnd: []byte{0}}},
			{&pb.PutRequest{Key: inbox}, &pb.PutRequest{Key: shared}},
			{&pb.PutRequest{Key: own, PrevKv: true}, &pb.PutRequest{Key: inbox, PrevKv: true}},
			{&pb.PutRequest{Key: own, Lease: ownLease}, &pb.PutRequest{Key: own, Lease: sharedLease}},
			{&pb.DeleteRangeRequest{Key: own}, &pb.DeleteRangeRequest{Key: own, RangeEnd: foreign}},
			{&pb.DeleteRangeRequest{Key: inbox}, &pb.DeleteRangeRequest{Key: inbox, PrevKv: true}},
			{&pb.TxnRequest{Compare: []*pb.Compare{{Key: shared}}}, &pb.TxnRequest{Compare: []*pb.Compare{{Key: inbox}}}},
			{nestedPut(&pb.PutRequest{Key: own}), nestedPut(&pb.PutRequest{Key: shared})},
			{nestedPut(&pb.PutRequest{Key: own, Lease: 99}), nestedPut(&pb.PutRequest{Key: own, Lease: foreignLease})},
			{&pb.LeaseRevokeRequest{ID: ownLease}, &pb.LeaseRevokeRequest{ID: sharedLease}},
			{&pb.LeaseGrantRequest{}, &pb.CompactionRequest{}},
			{&pb.StatusRequest{}, &pb.SnapshotRequest{}},
			{&pb.MemberListRequest{}, &pb.MemberAddRequest{}},
			{&pb.AlarmRequest{}, &pb.AlarmRequest{Action: pb.AlarmRequest_DEACTIVATE}},
			{&pb.AuthUserGetRequest{Name: "ann"}, &pb.AuthUserGetRequest{Name: "root"}},
			{&pb.AuthRoleGetRequest{Role: "ann"}, &pb.AuthRoleGetRequest{Role: "root"}},
			{&v3lockpb.LockRequest{Name: own}, &v3lockpb.LockRequest{Name: shared}},
			{&v3lockpb.LockRequest{Name: []byte("/ann"), Lease: ownLease}, &v3lockpb.LockRequest{Name: inbox, Lease: ownLease}},
			{&v3lockpb.UnlockRequest{Key: own}, &v3lockpb.UnlockRequest{Key: shared}},
			{&v3electionpb.CampaignRequest{Name: own, Lease: ownLease}, &v3electionpb.CampaignRequest{Name: shared, Lease: ownLease}},
			{&v3electionpb.CampaignRequest{Name: own, Lease: 99}, &v3electionpb.CampaignRequest{Name: own, Lease: foreignLease}},
			{&v3electionpb.ProclaimRequest{Leader: leader(own, ownLease)}, &v3electionpb.ProclaimRequest{Leader: leader(foreign, ownLease)}},
			{&v3electionpb.ResignRequest{Leader: leader(own, 0)}, &v3electionpb.ResignRequest{Leader: leader(inbox, 0)}},
			{&v3electionpb.ResignRequest{}, &v3electionpb.ResignRequest{Leader: leader(own, foreignLease)}},
			{&v3electionpb.LeaderRequest{Name: shared}, &v3electionpb.LeaderRequest{Name: inbox}},
		} {
			assert.NoError(t, s.call(ann, c.allowed, nil), "%T %v", c.allowed, c.allowed)
			assert.ErrorIs(t, s.call(ann, c.denied, nil), rpctypes.ErrGRPCPermissionDenied, "%T %v", c.denied, c.denied)
			assert.NoError(t, s.call(root, c.denied, nil), "%T %v", c.denied, c.denied)
		}
		for _, c := range []struct{ req, allowed, denied proto.Message }{
			{&pb.LeaseTimeToLiveRequest{}, &pb.LeaseTimeToLiveResponse{Keys: [][]byte{shared}}, &pb.LeaseTimeToLiveResponse{Keys: [][]byte{own, inbox}}},
			{
				&pb.LeaseLeasesRequest{}, &pb.LeaseLeasesResponse{Leases: []*pb.LeaseStatus{{ID: sharedLease}}},
				&pb.LeaseLeasesResponse{Leases: []*pb.LeaseStatus{{ID: ownLease}, {ID: foreignLease}}},
			},
		} {
			assert.NoError(t, s.call(ann, c.req, c.allowed))
			assert.ErrorIs(t, s.call(ann, c.req, c.denied), rpctypes.ErrGRPCPermissionDenied)
			assert.NoError(t, s.call(root, c.req, c.denied))
		}
	})
}

// format.KeySeen looks like an entry of lease 0.
func TestRevokeOfLeaseZero(t *testing.T) {
	onSite(t, func(t *testing.T, site *site) {
		s := site.start()
		_, ann, _ := s.protect()
		s.grant(ann, ownLease, s.keyOn(site.near, "/ann/"), s.keyOn(site.far, "/ann/"))
		copied := func() bool { return site.near.Get(format.KeySeen) != nil || site.far.Get(format.KeySeen) != nil }
		require.Eventually(t, copied, time.Minute, time.Second)
		require.ErrorIs(t, s.revoke(ann, 0), rpctypes.ErrGRPCLeaseNotFound)
		require.True(t, copied())
	})
}
