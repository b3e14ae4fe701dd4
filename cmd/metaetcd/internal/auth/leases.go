package auth

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"go.etcd.io/etcd/api/v3/authpb"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	etcdauth "go.etcd.io/etcd/server/v3/auth"
	etcdlease "go.etcd.io/etcd/server/v3/lease"

	"github.com/metaetcd/metaetcd/internal/keyspace"
	"github.com/metaetcd/metaetcd/internal/lease"
)

// patience limits how long a check may delay a request that can go ahead without
// it. A lease with etcd's minimum TTL survives that.
const patience = 500 * time.Millisecond

// firstKey is the smallest key. As the end of a range, it means no end.
var firstKey = []byte{0}

// rights holds the keys that a user who is not root may use.
type rights struct {
	read, write []keyspace.Range
	writeOnly   bool // the user may write keys that are not among the readable ones
}

func (c *caller) rights() *rights {
	if r, ok := c.view.rights.Load(c.info.Username); ok {
		return r.(*rights)
	}
	r, current := &rights{}, &etcdauth.AuthInfo{Username: c.info.Username, Revision: c.view.Revision()}
	for _, role := range c.view.data.users[c.info.Username].GetRoles() {
		for _, p := range c.view.data.roles[role].GetKeyPermission() {
			if p.PermType != authpb.Permission_WRITE {
				r.read = append(r.read, keyspace.RangeOf(p.Key, p.RangeEnd))
			}
			if p.PermType != authpb.Permission_READ {
				r.write = append(r.write, keyspace.RangeOf(p.Key, p.RangeEnd))
				r.writeOnly = r.writeOnly || c.view.IsRangePermitted(current, p.Key, p.RangeEnd) != nil
			}
		}
	}
	c.view.rights.Store(c.info.Username, r)
	return r
}

// writesAllKeys reports whether the caller's rights to a lease are clear without
// its keys.
func (c *caller) writesAllKeys() bool {
	return c.view.IsAdminPermitted(c.info) == nil || c.view.IsDeleteRangePermitted(c.info, firstKey, firstKey) == nil
}

// writeQuery asks whether the caller may write all keys of a lease, as etcd
// requires to renew or revoke it, or to attach a key.
func (c *caller) writeQuery(id int64) lease.Query {
	return lease.Query{Leases: []int64{id}, Within: c.rights().write}
}

// judge returns the error for a request whose leases have been inspected.
func (c *caller) judge(found inspected) error {
	switch {
	case found.Key != nil && c.info.Revision < c.view.Revision():
		return etcdauth.ErrAuthOldRevision
	case found.Outside:
		return etcdauth.ErrPermissionDenied
	case found.err != nil:
		return undecided(found.err)
	}
	return nil
}

// undecided returns the error for a request whose leases could not be checked.
func undecided(cause error) error {
	return status.Errorf(codes.Unavailable, "metaetcd: cannot check the user's permissions for a lease: %v", cause)
}

// checkUse checks a request that renews a lease or attaches a key to it.
func (c *caller) checkUse(ctx context.Context, id int64) error {
	if c.holders.trusts(c, id) {
		return nil
	}
	h, exists, err := c.holders.find(ctx, c, id)
	switch {
	case err != nil:
		return undecided(err)
	case !exists || c.holders.trusts(c, id):
		return nil
	}
	timeout := loadTimeout
	if h.passed {
		timeout = patience
	}
	found := c.holders.inspect(ctx, c.writeQuery(id), timeout)
	c.holders.learn(c, h, found)
	if h.passed { // An unavailable member must not end a lease.
		found.err = nil
	}
	return c.judge(found)
}

// checkRevoke checks a request to revoke a lease. A revoke deletes the lease's keys
// and needs all members anyway, so checkRevoke does not rely on an earlier check.
func (c *caller) checkRevoke(ctx context.Context, id int64) error {
	if id == int64(etcdlease.NoLease) || c.writesAllKeys() { // Lease 0 never exists.
		return nil
	}
	return c.judge(c.holders.inspect(ctx, c.writeQuery(id), loadTimeout))
}

func (c *caller) checkReads(keys [][]byte) (err error) {
	if c.view.IsAdminPermitted(c.info) == nil {
		return nil
	}
	for i := 0; i < len(keys) && err == nil; i++ {
		err = c.view.IsRangePermitted(c.info, keys[i], nil)
	}
	return err
}

// checkLeaseList returns an error unless the caller may read all keys of the
// leases.
func (c *caller) checkLeaseList(ctx context.Context, leases []*pb.LeaseStatus) error {
	if c.view.IsAdminPermitted(c.info) == nil || c.view.IsRangePermitted(c.info, firstKey, firstKey) == nil {
		return nil
	}
	ids := make([]int64, len(leases))
	for i, l := range leases {
		ids[i] = l.ID
	}
	if len(ids) == 0 || !c.rights().writeOnly && c.holdsAll(ctx, ids) {
		return nil
	}
	slices.Sort(ids)
	return c.judge(c.holders.inspect(ctx, lease.Query{Leases: ids, Within: c.rights().read}, loadTimeout))
}

// holdsAll reports whether the caller may use all of some leases without a check.
func (c *caller) holdsAll(ctx context.Context, ids []int64) bool {
	inDoubt := func(id int64) bool { return !c.holders.trusts(c, id) }
	first := slices.IndexFunc(ids, inDoubt)
	if first < 0 {
		return true
	}
	// Reading all records is worthwhile only if the first one is the caller's.
	for _, unknown := range [][]int64{ids[first : first+1], ids[first:]} {
		if c.holders.load(ctx, c, unknown) != nil || slices.ContainsFunc(unknown, inDoubt) {
			return false
		}
	}
	return true
}

// namedLeases collects the leases that etcd's check of a transaction looks up.
type namedLeases struct {
	etcdlease.Lessor
	ids []int64
}

// Lookup implements the one method of etcdlease.Lessor that the check calls.
func (l *namedLeases) Lookup(id etcdlease.LeaseID) *etcdlease.Lease {
	if id != etcdlease.NoLease && !slices.Contains(l.ids, int64(id)) {
		l.ids = append(l.ids, int64(id))
	}
	return nil
}
