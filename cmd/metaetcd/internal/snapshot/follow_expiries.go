package snapshot

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/etcd/wire"
	"github.com/metaetcd/metaetcd/internal/service"
)

// To tell a revocation from an expiry, the follower reads how long each lease has left. It
// reads the long leases ahead of the cutover. A short lease's reading would soon be outdated,
// so it reads those while it waits for the writers to stop.

const (
	// expiryHorizon is the time for which a reading should rule out a lease's expiry.
	expiryHorizon = time.Minute
	// expiryInterval is how often the long leases are looked at before the cutover.
	expiryInterval = 10 * time.Second
)

// readLongExpiries is for the time before the cutover. It also forgets the ended leases.
func (f *follower) readLongExpiries(ctx context.Context) error {
	live, err := f.readExpiries(ctx, 2*expiryHorizon)
	if err == nil {
		f.mirror.expiries.Retain(live)
	}
	return err
}

// readExpiries reads each lease with a TTL of at least minTTL, unless it is known to
// outlast expiryHorizon. It returns the granted TTLs of all live leases.
func (f *follower) readExpiries(ctx context.Context, minTTL time.Duration) (live map[int64]int64, err error) {
	err = f.retry(ctx, func() (err error) {
		if live, err = f.grantedTTLs(ctx); err != nil {
			return err
		}
		horizon := time.Now().Add(expiryHorizon)
		g, ctx := errgroup.WithContext(ctx)
		g.SetLimit(maxLeaseRequests)
		for id, ttl := range live {
			if ttl >= int64(minTTL.Seconds()) && f.mirror.expiries.MayExpireBy(id, horizon) {
				g.Go(func() error { return f.readExpiry(ctx, id) })
			}
		}
		return g.Wait()
	})
	return live, err
}

func (f *follower) readExpiry(ctx context.Context, id int64) error {
	ctx, cancel := context.WithTimeout(ctx, f.Timeout)
	defer cancel()
	asked := time.Now()
	left, err := f.From.TimeToLive(ctx, clientv3.LeaseID(id))
	switch {
	case wire.IsFull(err): // The lease has ended; see checkEnded.
		return nil
	case err != nil:
		return fmt.Errorf("reading lease %x: %w", id, err)
	}
	f.mirror.expiries.Note(id, asked, left.TTL, left.GrantedTTL)
	return nil
}

func (f *follower) grantedTTLs(ctx context.Context) (map[int64]int64, error) {
	ctx, cancel := context.WithTimeout(ctx, f.Timeout)
	defer cancel()
	ttls, err := service.GrantedTTLs(ctx, f.From)
	if err != nil {
		return nil, fmt.Errorf("listing the leases: %w", err)
	}
	return ttls, nil
}
