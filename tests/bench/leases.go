package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	leases     = 10_000
	leasedKeys = 10_000
	// renewTTL is the TTL of the leases that are kept alive. clientv3 renews a
	// lease every third of its TTL.
	renewTTL = 9
	// renewFor is how long keep-alives are measured.
	renewFor = 4 * renewTTL / 3 * time.Second
	// expireTTL is the TTL of the lease with many keys.
	expireTTL = 3
)

// runLeases prints the cost of keeping many leases alive and of ending a lease
// with many keys. Each server runs in its own process, to separate its CPU time
// from the client's.
func runLeases(ctx context.Context, o *options, out *table) error {
	for _, t := range []struct {
		name    string
		measure func(ctx context.Context, c *rig.Cluster, s *rig.Side) (string, error)
	}{
		{"10,000 leases kept alive by one client", measureRenewals},
		{"10,000 keys on one lease", measureEnds},
	} {
		if !o.Run.MatchString(t.name) {
			continue
		}
		for _, s := range o.sidesRun() {
			line, err := o.onOwnServers(ctx, s, t.measure)
			if err != nil {
				return fmt.Errorf("%s: %s: %w", t.name, s, err)
			}
			fmt.Printf("%-41s  %-5s  %s\n", t.name, s, line)
		}
	}
	return nil
}

func (o *options) onOwnServers(
	ctx context.Context, s side, measure func(ctx context.Context, c *rig.Cluster, s *rig.Side) (string, error),
) (_ string, err error) {
	layout := o.Layout
	layout.Start = rig.Process
	cluster, opened, err := o.open(ctx, s, layout)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, opened.Close(), cluster.Stop()) }()
	return measure(ctx, cluster, opened)
}

// measureRenewals grants leases and keeps them alive. It measures the renewal
// rate and the CPU time of the client and of the server that runs the lease
// timers.
func measureRenewals(ctx context.Context, c *rig.Cluster, s *rig.Side) (string, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	start := time.Now()
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(64)
	for range leases {
		g.Go(func() error {
			resp, err := s.Grant(gctx, renewTTL)
			if err != nil {
				return err
			}
			alive, err := s.KeepAlive(ctx, resp.ID)
			if err != nil {
				return err
			}
			go func() {
				for range alive {
				}
			}()
			return nil
		})
	}
	if err := g.Wait(); err != nil {
		return "", err
	}
	granted := time.Since(start)
	if err := sleep(ctx, renewTTL*time.Second); err != nil {
		return "", err
	}
	before, err := usageOf(c)
	if err != nil {
		return "", err
	}
	if err := sleep(ctx, renewFor); err != nil {
		return "", err
	}
	after, err := usageOf(c)
	if err != nil {
		return "", err
	}
	left, err := s.Leases(ctx)
	if err != nil {
		return "", err
	}
	if len(left.Leases) != leases {
		return "", fmt.Errorf("only %d of the leases are left", len(left.Leases))
	}
	seconds := renewFor.Seconds()
	return fmt.Sprintf("%.0f grants/s; %.0f renewals/s, client %.3f CPU, server %.3f CPU",
		leases/granted.Seconds(), (after.renewals-before.renewals)/seconds, (after.client-before.client).Seconds()/seconds,
		(after.server-before.server).Seconds()/seconds), nil
}

type usage struct {
	client, server time.Duration
	renewals       float64
}

func usageOf(c *rig.Cluster) (u usage, err error) {
	if u.client, err = load.ProcessTime(0); err != nil {
		return u, err
	}
	if u.server, err = load.ProcessTime(c.Lessor().PID); err != nil {
		return u, err
	}
	u.renewals, err = c.Lessor().Metric("etcd_debugging_lease_renewed_total")
	return u, err
}

// measureEnds measures the revocation of a lease with many keys, and the time
// from the expiry of another until a watcher receives the last delete.
func measureEnds(ctx context.Context, _ *rig.Cluster, s *rig.Side) (string, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	events := s.Watch(ctx, "/leased/", clientv3.WithPrefix(), clientv3.WithFilterPut())
	id, err := attachMany(ctx, s)
	if err != nil {
		return "", err
	}
	start := time.Now()
	if _, err := s.Revoke(ctx, id); err != nil {
		return "", err
	}
	revoked := time.Since(start)
	if _, _, err := awaitDeletes(events); err != nil {
		return "", err
	}
	if id, err = attachMany(ctx, s); err != nil {
		return "", err
	}
	once, err := s.KeepAliveOnce(ctx, id)
	if err != nil {
		return "", err
	}
	end := time.Now().Add(time.Duration(once.TTL) * time.Second)
	last, revisions, err := awaitDeletes(events)
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("revoked in %.2f s; expired: last delete %.2f s after the TTL, %d revisions", revoked.Seconds(), last.Sub(end).Seconds(), revisions), nil
}

// attachMany attaches leasedKeys keys to a new lease, which it keeps alive
// until it returns.
func attachMany(ctx context.Context, s *rig.Side) (clientv3.LeaseID, error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // ends the keep-alive
	lease, err := s.Grant(ctx, expireTTL)
	if err != nil {
		return 0, err
	}
	alive, err := s.KeepAlive(ctx, lease.ID)
	if err != nil {
		return 0, err
	}
	go func() {
		for range alive {
		}
	}()
	g, gctx := errgroup.WithContext(ctx)
	g.SetLimit(128)
	for i := range leasedKeys {
		g.Go(func() error {
			_, err := s.Put(gctx, fmt.Sprintf("/leased/%05d", i), value, clientv3.WithLease(lease.ID))
			return err
		})
	}
	return lease.ID, g.Wait()
}

// awaitDeletes waits for leasedKeys deletes. It returns the arrival time of the
// last one and the number of revisions that they span.
func awaitDeletes(events clientv3.WatchChan) (last time.Time, revisions int, err error) {
	seen := map[int64]bool{}
	for n := 0; n < leasedKeys; {
		select {
		case resp := <-events:
			if err := resp.Err(); err != nil {
				return last, 0, err
			}
			for _, ev := range resp.Events {
				seen[ev.Kv.ModRevision] = true
			}
			n += len(resp.Events)
		case <-time.After(time.Minute):
			return last, 0, fmt.Errorf("%d of %d deletes are missing", leasedKeys-n, leasedKeys)
		}
	}
	return time.Now(), len(seen), nil
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}
