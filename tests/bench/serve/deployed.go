package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/threehosts"
)

// This file compares three nodes with an etcd of three servers, both over TLS. Their
// rounds alternate, because a machine's speed drifts. Each side is charged the CPU time of
// its own processes, but the idle nodes take some of the cores from the plain etcd.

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
	// atLeader connects the first worker to the plain etcd's leader, and not to a follower.
	atLeader bool

	libraryRate          floor.Floor // as a multiple of the plain etcd's
	libraryCPU, serveCPU floor.Floor // for each operation, likewise
}

var deployedRows = []deployedRow{
	{name: "put, 1 writer", workers: 1, prepare: onAllClients(put), serveCPU: floor.AtMost(3.5)},
	{
		name: "put, 192 writers", workers: 192, prepare: onAllClients(put), minRound: 3 * time.Second, bothWindows: true,
		libraryCPU: floor.AtMost(2.2), serveCPU: floor.AtMost(2.5),
	},
	{name: "guarded put, 64 workers", workers: 64, prepare: guardedPuts},
	{name: "get, 1 reader", workers: 1, prepare: onAllClients(get), serveCPU: floor.AtMost(2.4)},
	{name: "get, 1 reader at leader", workers: 1, prepare: onAllClients(get), atLeader: true, serveCPU: floor.AtMost(2.4)},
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

// route is a way in which clients reach the nodes.
type route string

const (
	viaServe          route = "serve"
	viaDefaultWindows route = "serve, default windows"
	viaLibrary        route = "library"
)

const (
	deployedFormat = "%-26s  %-23s %7s %8s %8s %8s %8s %8s %9s\n"
	// settleTime lets the nodes finish the quick polls that follow their start.
	settleTime = 15 * time.Second
	idleTime   = 30 * time.Second // one period of their slowest poll
)

func (o *options) compareDeployed(ctx context.Context) (err error) {
	var plain, nodes *threehosts.Hosts
	cfg := threehosts.Config{Binary: o.other, Dir: o.layout.Dir, CoordinatorDir: o.layout.CoordinatorDir}
	if plain, err = threehosts.New(ctx, cfg); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, plain.Remove()) }()
	if nodes, err = threehosts.New(ctx, cfg); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, nodes.Remove()) }()
	return plain.WithEtcd(ctx, func(ctx context.Context) error {
		return nodes.WithNodes(ctx, func(ctx context.Context) error { return o.compareHosts(ctx, plain, nodes) })
	})
}

func (o *options) compareHosts(ctx context.Context, plain, nodes *threehosts.Hosts) error {
	fmt.Printf("three hosts, TLS, %d-byte values, %d rounds of %s\n\n", valueSize, o.rounds, o.round)
	if o.run.MatchString("idle") {
		if err := o.compareIdle(ctx, plain, nodes); err != nil {
			return err
		}
	}
	fmt.Printf(deployedFormat, "", "", "etcd:", "", "", "", "nodes:", "× etcd:", "")
	fmt.Printf(deployedFormat, "", "", "per s", "p50", "p99", "CPU each", "p50", "per s", "CPU each")
	for _, via := range []route{viaServe, viaDefaultWindows, viaLibrary} {
		if err := o.compareRoute(ctx, plain, nodes, via); err != nil {
			return fmt.Errorf("%s: %w", via, err)
		}
	}
	return o.sheet.Judge(os.Stdout)
}

func (o *options) compareIdle(ctx context.Context, plain, nodes *threehosts.Hosts) error {
	if err := syncutil.Pause(ctx, settleTime); err != nil {
		return err
	}
	var ofNodes float64
	ofPlain, err := coresDuring(plain, func() (err error) {
		ofNodes, err = coresDuring(nodes, func() error { return syncutil.Pause(ctx, idleTime) })
		return err
	})
	if err != nil {
		return err
	}
	fmt.Printf("When idle, the plain etcd takes %.3f cores, and the nodes %.3f.\n\n", ofPlain, ofNodes)
	o.sheet.Add("idle: CPU × etcd's", ofNodes/ofPlain, floor.AtMost(6.5))
	return nil
}

// coresDuring returns how many cores the hosts and this process use while f runs.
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

// deployedSide is the plain etcd or the nodes, with a client for each host.
type deployedSide struct {
	hosts   *threehosts.Hosts
	clients []client
}

// connect creates the clients, and writes the keys. Call close even if it fails.
func (s *deployedSide) connect(ctx context.Context, via route) (err error) {
	for _, ip := range s.hosts.IPs {
		var c client
		switch via {
		case viaServe:
			c, err = s.hosts.Login("user", ip).Dial()
		case viaDefaultWindows:
			c, err = s.hosts.Login("user", ip).Dial(grpc.EmptyDialOption{})
		case viaLibrary:
			c, err = metaetcd.Connect(ctx, s.hosts.ConfigFile(ip))
		}
		if err != nil {
			return err
		}
		s.clients = append(s.clients, c)
		if err := threehosts.Await(ctx, func(ctx context.Context) error { return get(ctx, c) }); err != nil {
			return err
		}
	}
	if last, err := s.clients[0].Get(ctx, key(keyCount-1)); err != nil || last.Count > 0 {
		return err
	}
	return loadKeys(ctx, s.clients[0])
}

// chooseFirstClient moves the client of the plain etcd's leader, or of a follower, to the front.
// A get costs less on the leader, so an election would otherwise decide the result.
func (s *deployedSide) chooseFirstClient(ctx context.Context, atLeader bool) error {
	for i, c := range s.clients {
		etcd := c.(*clientv3.Client)
		status, err := etcd.Status(ctx, etcd.Endpoints()[0])
		if err != nil {
			return err
		}
		if leads := status.Leader == status.Header.MemberId; status.Leader != 0 && leads == atLeader {
			s.clients[0], s.clients[i] = c, s.clients[0]
			return nil
		}
	}
	return errors.New("the plain etcd is electing a leader")
}

func (s *deployedSide) close() {
	for _, c := range s.clients {
		_ = c.Close()
	}
}

// measure runs one round. The result's CPU is that of the side's hosts and the clients.
func (s *deployedSide) measure(ctx context.Context, row deployedRow, round time.Duration) (r *load.Result, err error) {
	op, err := row.prepare(ctx, s.clients)
	if err != nil {
		return nil, err
	}
	cores, err := coresDuring(s.hosts, func() (err error) {
		r, err = load.Run(ctx, row.workers, max(round, row.minRound), op)
		return err
	})
	if err != nil {
		return nil, err
	}
	r.CPU = cores
	return r, nil
}

// compareRoute runs the rows through new clients.
func (o *options) compareRoute(ctx context.Context, plain, nodes *threehosts.Hosts, via route) error {
	sides := []*deployedSide{{hosts: plain}, {hosts: nodes}}
	for _, s := range sides {
		defer s.close()
		own := via
		if s.hosts == plain && via == viaLibrary {
			own = viaServe // The plain etcd has serve's port.
		}
		if err := s.connect(ctx, own); err != nil {
			return err
		}
	}
	for _, row := range deployedRows {
		if !o.run.MatchString(row.name+", "+string(via)) || (via == viaDefaultWindows && !row.bothWindows) {
			continue
		}
		if err := sides[0].chooseFirstClient(ctx, row.atLeader); err != nil {
			return fmt.Errorf("%s: %w", row.name, err)
		}
		rounds, err := load.Alternate(len(sides), o.rounds, func(i int) (*load.Result, error) { return sides[i].measure(ctx, row, o.round) })
		if err != nil {
			return fmt.Errorf("%s: %w", row.name, err)
		}
		o.reportDeployed(row, via, rounds[0], rounds[1])
	}
	return nil
}

// cpuOfEach returns the CPU time of an operation, in nanoseconds.
func cpuOfEach(r *load.Result) float64 { return 1e9 * r.CPU / r.Rate() }

func (o *options) reportDeployed(row deployedRow, via route, plain, nodes load.Rounds) {
	rate := load.Median(nodes.Ratios(plain, (*load.Result).Rate))
	cpu := load.Median(nodes.Ratios(plain, cpuOfEach))
	fmt.Printf(deployedFormat, row.name, via, fmt.Sprintf("%.0f", plain.Rate()), latency(plain, 0.5), latency(plain, 0.99),
		rig.Short(time.Duration(plain.Median(cpuOfEach))), latency(nodes, 0.5), fmt.Sprintf("%.2f", rate), fmt.Sprintf("%.2f", cpu))
	name := fmt.Sprintf("%s, %s: ", row.name, via)
	if via == viaLibrary {
		o.sheet.Add(name+"throughput × etcd's", rate, row.libraryRate)
		o.sheet.Add(name+"CPU × etcd's", cpu, row.libraryCPU)
	} else {
		o.sheet.Add(name+"CPU × etcd's", cpu, row.serveCPU)
	}
}
