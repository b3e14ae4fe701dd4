package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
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

type deployedRow struct {
	name    string
	workers int
	prepare func(ctx context.Context, clients []client) (load.Op, error)
	// minRound makes a round several times as long as a slow operation.
	minRound time.Duration
	// bothWindows repeats the row with gRPC's default windows.
	bothWindows bool

	libraryRate          floor.Floor // as a multiple of the plain etcd's
	libraryCPU, serveCPU floor.Floor // for each operation, likewise
}

var deployedRows = []deployedRow{
	{name: "put, 1 writer", workers: 1, prepare: onAllClients(put), serveCPU: floor.AtMost(3.5)},
	{
		name: "put, 192 writers", workers: 192, prepare: onAllClients(put), bothWindows: true,
		libraryCPU: floor.AtMost(2.2), serveCPU: floor.AtMost(2.5),
	},
	{name: "guarded put, 64 workers", workers: 64, prepare: guardedPuts},
	{name: "get, 1 reader", workers: 1, prepare: onAllClients(get), serveCPU: floor.AtMost(2.4)},
	{
		name: "get, 192 readers", workers: 192, prepare: onAllClients(get), bothWindows: true,
		libraryCPU: floor.AtMost(1.1), serveCPU: floor.AtMost(2.2),
	},
	{name: "list of 1,000, 12 readers", workers: 12, prepare: onAllClients(list)},
	{name: "lease cycle, 32 workers", workers: 32, prepare: leaseCycles, minRound: 5 * time.Second, libraryRate: floor.AtLeast(0.12)},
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

// byRow has the rounds of each of deployedRows. Their CPU is that of the hosts and the clients.
type byRow map[string]load.Rounds

// portResults is what was measured at the users' port, of the plain etcd or of serve.
type portResults struct {
	idleCores                    float64
	fixedWindows, defaultWindows byRow
}

const (
	idleRow = "idle"
	// settleTime lets the nodes finish the quick polls that follow their start.
	settleTime = 15 * time.Second
	idleTime   = 20 * time.Second
)

func (o *options) compareDeployed(ctx context.Context) (err error) {
	h, err := threehosts.New(ctx, threehosts.Config{Binary: o.other, Dir: o.layout.Dir, CoordinatorDir: o.layout.CoordinatorDir})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, h.Remove()) }()
	rows := slices.DeleteFunc(slices.Clone(deployedRows), func(r deployedRow) bool { return !o.run.MatchString(r.name) })
	var plain, serve portResults
	var library byRow
	err = h.WithEtcd(ctx, func(ctx context.Context) (err error) {
		plain, err = o.measurePort(ctx, h, rows)
		return err
	})
	if err != nil {
		return fmt.Errorf("plain etcd: %w", err)
	}
	err = h.WithNodes(ctx, func(ctx context.Context) (err error) {
		if serve, err = o.measurePort(ctx, h, rows); err != nil {
			return err
		}
		library, err = o.measureDeployed(ctx, h, rows, func(ip string) (client, error) { return metaetcd.Connect(ctx, h.ConfigFile(ip)) })
		return err
	})
	if err != nil {
		return fmt.Errorf("nodes: %w", err)
	}
	o.reportDeployed(rows, plain, serve, library)
	return o.sheet.Judge(os.Stdout)
}

func (o *options) measurePort(ctx context.Context, h *threehosts.Hosts, rows []deployedRow) (r portResults, err error) {
	if o.run.MatchString(idleRow) {
		if err := syncutil.Pause(ctx, settleTime); err != nil {
			return r, err
		}
		if r.idleCores, err = coresDuring(h, func() error { return syncutil.Pause(ctx, idleTime) }); err != nil {
			return r, err
		}
	}
	r.fixedWindows, err = o.measureDeployed(ctx, h, rows, func(ip string) (client, error) { return h.Login("user", ip).Dial() })
	if err != nil {
		return r, err
	}
	repeated := slices.DeleteFunc(slices.Clone(rows), func(r deployedRow) bool { return !r.bothWindows })
	r.defaultWindows, err = o.measureDeployed(ctx, h, repeated, func(ip string) (client, error) {
		return h.Login("user", ip).Dial(grpc.EmptyDialOption{})
	})
	return r, err
}

// coresDuring returns how many cores the hosts and the clients use while f runs.
func coresDuring(h *threehosts.Hosts, f func() error) (float64, error) {
	before, err := h.CPUTime()
	if err != nil {
		return 0, err
	}
	began := time.Now()
	if err := f(); err != nil {
		return 0, err
	}
	elapsed := time.Since(began)
	after, err := h.CPUTime()
	return (after - before).Seconds() / elapsed.Seconds(), err
}

// measureDeployed runs rows through a new client for each host.
func (o *options) measureDeployed(
	ctx context.Context, h *threehosts.Hosts, rows []deployedRow, dial func(ip string) (client, error),
) (byRow, error) {
	var clients []client
	for _, ip := range h.IPs {
		c, err := dial(ip)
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
	for _, row := range rows {
		op, err := row.prepare(ctx, clients)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", row.name, err)
		}
		for round := range o.rounds + 1 {
			var r *load.Result
			cores, err := coresDuring(h, func() (err error) {
				r, err = load.Run(ctx, row.workers, max(o.round, row.minRound), op)
				return err
			})
			if err != nil {
				return nil, fmt.Errorf("%s: %w", row.name, err)
			}
			r.CPU = cores
			if round > 0 { // The first warms up.
				results[row.name] = append(results[row.name], r)
			}
		}
	}
	return results, nil
}

// cpuOfEach returns the CPU time of an operation, in seconds.
func cpuOfEach(rounds load.Rounds) float64 {
	return rounds.Median(func(r *load.Result) float64 { return r.CPU / r.Rate() })
}

func (o *options) reportDeployed(rows []deployedRow, plain, serve portResults, library byRow) {
	const columns = "%-26s  %-28s %8s %8s %8s %8s %8s %11s\n"
	fmt.Printf("three hosts, TLS, %d-byte values, %d rounds of %s\n\n", valueSize, o.rounds, o.round)
	fmt.Printf(columns, "", "", "per s", "p50", "p99", "CPU each", "× plain", "CPU × plain")
	for _, row := range rows {
		title := row.name
		report := func(setup string, measured, base byRow, rateFloor, cpuFloor floor.Floor) {
			rounds := measured[row.name]
			rate, cpu := ratio(rounds, base[row.name]), cpuOfEach(rounds)/cpuOfEach(base[row.name])
			fmt.Printf(columns, title, setup, fmt.Sprintf("%.0f", rounds.Rate()), latency(rounds, 0.5), latency(rounds, 0.99),
				fmt.Sprintf("%.0fµs", 1e6*cpuOfEach(rounds)), fmt.Sprintf("%.2f", rate), fmt.Sprintf("%.2f", cpu))
			o.sheet.Add(row.name+", "+setup+": throughput × etcd's", rate, rateFloor)
			o.sheet.Add(row.name+", "+setup+": CPU × etcd's", cpu, cpuFloor)
			title = ""
		}
		var none floor.Floor
		report("plain etcd", plain.fixedWindows, plain.fixedWindows, none, none)
		report("library", library, plain.fixedWindows, row.libraryRate, row.libraryCPU)
		report("serve", serve.fixedWindows, plain.fixedWindows, none, row.serveCPU)
		if row.bothWindows {
			report("plain etcd, default windows", plain.defaultWindows, plain.defaultWindows, none, none)
			report("serve, default windows", serve.defaultWindows, plain.defaultWindows, none, row.serveCPU)
		}
	}
	if o.run.MatchString(idleRow) {
		fmt.Printf("\nWhen idle, the plain etcd takes %.3f cores, and the nodes %.3f.\n", plain.idleCores, serve.idleCores)
		o.sheet.Add("idle: CPU × etcd's", serve.idleCores/plain.idleCores, floor.AtMost(6.5))
	}
}
