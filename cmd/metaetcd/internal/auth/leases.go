package auth

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/lease"
)

// firstKey is the smallest key. As the end of a range, it means no end.
var firstKey = []byte{0}

// keysOf lists the keys of a lease, which takes a read of every member. Its
// errors have the code Unavailable.
func (c *caller) keysOf(ctx context.Context, id int64) ([][]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, loadTimeout)
	defer cancel()
	keys, err := c.leaseKeys(ctx, id)
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "metaetcd: cannot read the keys of lease %x to check the user's permissions: %v", id, err)
	}
	return keys, nil
}

// writesAllKeys reports whether the caller's rights to a lease are clear without
// its keys.
func (c *caller) writesAllKeys() bool {
	return c.view.IsAdminPermitted(c.info) == nil || c.view.IsDeleteRangePermitted(c.info, firstKey, firstKey) == nil
}

// checkLeaseWrite returns an error unless the caller may write all keys of a
// lease, as etcd requires to renew or revoke it.
func (c *caller) checkLeaseWrite(ctx context.Context, id int64) error {
	if c.writesAllKeys() {
		return nil
	}
	keys, err := c.keysOf(ctx, id)
	for i := 0; i < len(keys) && err == nil; i++ {
		err = c.view.IsPutPermitted(c.info, keys[i])
	}
	return err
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
	for _, l := range leases {
		keys, err := c.keysOf(ctx, l.ID)
		if err != nil {
			return err
		}
		if err := c.checkReads(keys); err != nil {
			return err
		}
	}
	return nil
}

// lessor has the one method that etcd's check of a transaction calls.
type lessor struct {
	lease.Lessor
	ctx    context.Context
	caller *caller
	seen   map[lease.LeaseID]bool
	err    error // of a failed lookup; the request must then be rejected
}

// Lookup implements lease.Lessor. It returns nil for a lease whose keys need no
// check, or have been checked for this request.
func (l *lessor) Lookup(id lease.LeaseID) *lease.Lease {
	if id == lease.NoLease || l.err != nil || l.seen[id] || l.caller.writesAllKeys() {
		return nil
	}
	if l.seen == nil {
		l.seen = map[lease.LeaseID]bool{}
	}
	l.seen[id] = true
	var keys [][]byte
	keys, l.err = l.caller.keysOf(l.ctx, int64(id))
	found := lease.NewLease(id, 0)
	for _, key := range keys {
		found.SetLeaseItem(lease.LeaseItem{Key: string(key)})
	}
	return found
}
