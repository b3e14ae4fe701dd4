package auth

import (
	"context"
	"fmt"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	etcdauth "go.etcd.io/etcd/server/v3/auth"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"go.etcd.io/etcd/server/v3/etcdserver/apply"

	"github.com/metaetcd/metaetcd/internal/syncutil"
)

// caller is a client that has logged in, with the view that decides its request.
type caller struct {
	view    *view
	info    *etcdauth.AuthInfo
	holders *holders
	// attaches has the leases that the checked request may attach keys to.
	attaches []int64
}

// identify identifies the client of a call by a view. It returns nil if
// authentication is disabled. As in etcd, a token takes precedence over a
// certificate.
func (s *Service) identify(ctx context.Context, v *view) (*caller, error) {
	if !v.data.enabled {
		return nil, nil
	}
	info, err := s.tokens.verify(ctx, v)
	if err != nil {
		return nil, err
	}
	if p, ok := peer.FromContext(ctx); ok && info == nil && s.cfg.CertificateLogin {
		if _, ok := p.AuthInfo.(credentials.TLSInfo); ok { // etcd panics on any other kind
			info = v.AuthInfoFromTLS(ctx)
		}
	}
	if info == nil || info.Username == "" {
		return nil, etcdauth.ErrUserEmpty
	}
	tellWitness(ctx, info.Username)
	return &caller{view: v, info: info, holders: s.holders}, nil
}

// checkRequest returns an error unless the caller may send req. A request that
// is not listed here requires the role root.
func (c *caller) checkRequest(ctx context.Context, req any) error {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return c.view.IsRangePermitted(c.info, r.Key, r.RangeEnd)
	case *pb.PutRequest:
		return c.checkOps(ctx, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}})
	case *pb.DeleteRangeRequest:
		return c.checkOps(ctx, &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}})
	case *pb.TxnRequest:
		return c.checkOps(ctx, &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: r}})
	case *pb.WatchCreateRequest:
		if len(r.Key) == 0 {
			return c.view.IsRangePermitted(c.info, firstKey, r.RangeEnd)
		}
		return c.view.IsRangePermitted(c.info, r.Key, r.RangeEnd)
	case *pb.LeaseRevokeRequest:
		return c.checkRevoke(ctx, r.ID)
	case *pb.LeaseGrantRequest, *pb.StatusRequest, *pb.MemberListRequest:
		return nil
	case *pb.LeaseTimeToLiveRequest, *pb.LeaseLeasesRequest:
		return nil // see checkResponse
	case *pb.AlarmRequest:
		if r.Action == pb.AlarmRequest_GET {
			return nil
		}
	case *pb.AuthUserGetRequest:
		if r.Name == c.info.Username {
			return nil
		}
	case *pb.AuthRoleGetRequest:
		if c.view.HasRole(c.info.Username, r.Role) {
			return nil
		}

	// The lock and election services have unchecked access to the keys, so these
	// cases check everything that they will do for the caller.
	case *v3lockpb.LockRequest:
		return c.checkJoin(ctx, r.Name, r.Lease)
	case *v3lockpb.UnlockRequest:
		return c.view.IsDeleteRangePermitted(c.info, r.Key, nil)
	case *v3electionpb.CampaignRequest:
		return c.checkJoin(ctx, r.Name, r.Lease)
	case *v3electionpb.ProclaimRequest:
		return c.checkLeaderKey(ctx, r.Leader)
	case *v3electionpb.ResignRequest:
		return c.checkLeaderKey(ctx, r.Leader)
	case *v3electionpb.LeaderRequest:
		prefix, end := waiters(r.Name)
		return c.view.IsRangePermitted(c.info, prefix, end)
	}
	return c.view.IsAdminPermitted(c.info)
}

// complete is called when a request has succeeded. It notes what that means for
// leases, and returns an error if resp tells of keys that the caller may not read.
func (c *caller) complete(ctx context.Context, resp any) error {
	for _, id := range c.attaches {
		c.holders.doubtOthers(c, id)
	}
	switch r := resp.(type) {
	case *pb.LeaseGrantResponse:
		if !c.writesAllKeys() {
			c.holders.granted(ctx, c, r.ID)
		}
	case *pb.LeaseTimeToLiveResponse:
		return c.checkReads(r.Keys)
	case *pb.LeaseLeasesResponse:
		return c.checkLeaseList(ctx, r.Leases)
	}
	return nil
}

// checkOps checks operations as etcd checks a transaction: both branches, at
// any depth, and the leases that puts name.
func (c *caller) checkOps(ctx context.Context, ops ...*pb.RequestOp) error {
	named := &namedLeases{}
	if err := apply.CheckTxnAuth(c.view.AuthStore, c.info, named, &pb.TxnRequest{Success: ops}); err != nil {
		return err
	}
	c.attaches = named.ids
	if len(named.ids) == 0 || c.writesAllKeys() {
		return nil
	}
	return syncutil.FanOut(ctx, len(named.ids), func(ctx context.Context, i int) error {
		return c.checkUse(ctx, named.ids[i])
	})
}

// waiters returns the range of the keys of a lock or an election.
func waiters(name []byte) (prefix, end []byte) {
	text := string(name) + "/"
	return []byte(text), []byte(clientv3.GetPrefixRangeEnd(text))
}

// checkJoin checks a request to wait for a lock or for leadership.
func (c *caller) checkJoin(ctx context.Context, name []byte, lease int64) error {
	prefix, end := waiters(name)
	if err := c.view.IsRangePermitted(c.info, prefix, end); err != nil {
		return err
	}
	if lease == 0 { // the service grants a lease, and names the key after it
		return c.view.IsDeleteRangePermitted(c.info, prefix, end)
	}
	return c.checkRequest(ctx, &pb.PutRequest{Key: fmt.Appendf(prefix, "%x", lease), Lease: lease})
}

// checkLeaderKey checks a request that compares and writes a leader's key, and
// renews its lease.
func (c *caller) checkLeaderKey(ctx context.Context, leader *v3electionpb.LeaderKey) error {
	if leader == nil {
		return nil // the service rejects the request
	}
	return c.checkRequest(ctx, &pb.PutRequest{Key: leader.Key, Lease: leader.Lease, PrevKv: true})
}
