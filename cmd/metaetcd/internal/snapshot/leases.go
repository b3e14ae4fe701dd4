package snapshot

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
)

// Lease describes a lease of the source.
type Lease struct {
	ID        int64
	TTL       int64 // as granted, in seconds
	Remaining int64 // in seconds, at least 1
}

// maxLeaseRequests limits concurrent TimeToLive requests.
const maxLeaseRequests = 32

// Leases returns the live leases and those in attached, sorted by ID. attached
// holds the leases of the keys that were read. If one has ended since, it gets
// one more second, so that its keys also expire in the copy.
func Leases(ctx context.Context, from Source, attached map[int64]bool) ([]Lease, error) {
	resp, err := from.Leases(ctx)
	if err != nil {
		return nil, fmt.Errorf("listing the leases: %w", err)
	}
	ids := make([]int64, 0, len(resp.Leases)+len(attached))
	for _, l := range resp.Leases {
		ids = append(ids, int64(l.ID))
	}
	for id := range attached {
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return describeLeases(ctx, from, slices.Compact(ids), attached)
}

// describeLeases is like Leases, but reads only the given leases.
func describeLeases(ctx context.Context, from Source, ids []int64, attached map[int64]bool) ([]Lease, error) {
	all := make([]Lease, len(ids))
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(maxLeaseRequests)
	for i, id := range ids {
		g.Go(func() error {
			l, err := from.TimeToLive(gctx, clientv3.LeaseID(id))
			switch {
			case err != nil:
				return fmt.Errorf("reading lease %x: %w", id, err)
			case l.TTL > 0:
				all[i] = Lease{ID: id, TTL: cmp.Or(l.GrantedTTL, l.TTL), Remaining: l.TTL}
			case attached[id] || l.TTL == 0:
				all[i] = Lease{ID: id, TTL: max(l.GrantedTTL, 1), Remaining: 1}
			}
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	return slices.DeleteFunc(all, func(l Lease) bool { return l.ID == 0 }), nil
}
