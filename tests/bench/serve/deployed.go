package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/threehosts"
)

// This file compares three nodes with an etcd of three servers, both over TLS. One runs
// after the other, because twelve idle servers would slow the plain etcd.

// client is one program's client. There is one for each host.
type client interface {
	clientv3.KV
	clientv3.Lease
}

var deployedRows = []struct {
	name    string
	workers int
	prepare func(ctx context.Context, clients []client) (load.Op, error)
	// minRound makes a round several times as long as a slow operation.
	minRound time.Duration
}{
	{"put, 1 writer", 1, onAllClients(put), 0},
	{"put, 192 writers", 192, onAllClients(put), 0},
	{"guarded put, 64 workers", 64, guardedPuts, 0},
	{"get, 1 reader", 1, onAllClients(get), 0},
	{"get, 192 readers", 192, onAllClients(get), 0},
	{"list of 1,000, 12 readers", 12, onAllClients(list), 0},
	{"lease cycle, 32 workers", 32, leaseCycles, 5 * time.Second},
}

func onAllClients(op func(context.Context, clientv3.KV) error) func(context.Context, []client) (load.Op, error) {
	return func(_ context.Context, clients []client) (load.Op, error) {
		return func(ctx context.Context, worker int) error { return op(ctx, clients[worker%len(clients)]) }, nil
	}
}

// guardedPuts are those of one leader, which compares its key in each.
func guardedPuts(ctx context.Context, clients []client) (load.Op, error) {
	leaderKey := fmt.Sprint("/leader/", random.Int64())
	elected, err := clients[0].Put(ctx, leaderKey, "")
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, _ int) error {
		resp, err := clients[0].Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(leaderKey), "=", elected.Header.Revision)).
			Then(clientv3.OpPut(key(random.IntN(keyCount)), strings.Repeat("v", valueSize))).Commit()
		if err == nil && !resp.Succeeded {
			err = errors.New("the guard has failed")
		}
		return err
	}, nil
}

// leaseCycles grant a lease, put a key with it, and revoke it.
func leaseCycles(_ context.Context, clients []client) (load.Op, error) {
	return func(ctx context.Context, worker int) error {
		c := clients[worker%len(clients)]
		lease, err := c.Grant(ctx, leaseTTL)
		if err != nil {
			return err
		}
		if _, err := c.Put(ctx, fmt.Sprint("/leased/", lease.ID), "v", clientv3.WithLease(lease.ID)); err != nil {
			return err
		}
		_, err = c.Revoke(ctx, lease.ID)
		return err
	}, nil
}

// byRow has the rounds of each of deployedRows.
type byRow map[string]load.Rounds

func (o *options) compareDeployed(ctx context.Context) (err error) {
	h, err := threehosts.New(ctx, threehosts.Config{Dir: o.layout.Dir, CoordinatorDir: o.layout.CoordinatorDir})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, h.Remove()) }()
	dial := func(_ context.Context, ip string) (client, error) { return h.Login("user", ip).Dial() }
	var plain, library, serve byRow
	err = h.WithEtcd(ctx, func(ctx context.Context) (err error) {
		plain, err = o.measureDeployed(ctx, h, dial)
		return err
	})
	if err != nil {
		return fmt.Errorf("plain etcd: %w", err)
	}
	err = h.WithNodes(ctx, func(ctx context.Context) (err error) {
		if serve, err = o.measureDeployed(ctx, h, dial); err != nil {
			return err
		}
		library, err = o.measureDeployed(ctx, h, func(ctx context.Context, ip string) (client, error) {
			return metaetcd.Connect(ctx, h.ConfigFile(ip))
		})
		return err
	})
	if err != nil {
		return fmt.Errorf("nodes: %w", err)
	}
	o.reportDeployed(plain, library, serve)
	return nil
}

// measureDeployed runs the rows through a new client for each host.
func (o *options) measureDeployed(
	ctx context.Context, h *threehosts.Hosts, dial func(ctx context.Context, ip string) (client, error),
) (byRow, error) {
	var clients []client
	for _, ip := range h.IPs {
		c, err := dial(ctx, ip)
		if err != nil {
			return nil, err
		}
		defer func() { _ = c.Close() }()
		if err := threehosts.Await(ctx, func(ctx context.Context) error { return get(ctx, c) }); err != nil {
			return nil, err
		}
		clients = append(clients, c)
	}
	if err := loadKeys(ctx, clients[0]); err != nil {
		return nil, err
	}
	results := byRow{}
	for _, row := range deployedRows {
		if !o.run.MatchString(row.name) {
			continue
		}
		op, err := row.prepare(ctx, clients)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", row.name, err)
		}
		for round := range o.rounds + 1 {
			r, err := load.Run(ctx, row.workers, max(o.round, row.minRound), op)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", row.name, err)
			}
			if round > 0 { // The first warms up.
				results[row.name] = append(results[row.name], r)
			}
		}
	}
	return results, nil
}

func (o *options) reportDeployed(plain, library, serve byRow) {
	const columns = "%-26s  %-10s %8s %9s %9s %9s\n"
	fmt.Printf("three hosts, TLS, %d-byte values, %d rounds of %s\n\n", valueSize, o.rounds, o.round)
	fmt.Printf(columns, "", "", "per s", "p50", "p99", "to plain")
	for _, row := range deployedRows {
		if !o.run.MatchString(row.name) {
			continue
		}
		report := func(title, setup string, rounds load.Rounds) {
			toPlain := ratio(rounds, plain[row.name])
			fmt.Printf(columns, title, setup, fmt.Sprintf("%.0f", rounds.Rate()),
				latency(rounds, 0.5), latency(rounds, 0.99), fmt.Sprintf("%.2f", toPlain))
		}
		report(row.name, "plain etcd", plain[row.name])
		report("", "library", library[row.name])
		report("", "serve", serve[row.name])
	}
}
