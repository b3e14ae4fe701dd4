package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/served"
)

// The rows of this file compare a user who may use only the benchmark's keys with
// root, on the server with authentication.

const (
	leaseCount = 3_000
	leaseTTL   = 3_600
	burst      = 1_000 // renewals on one stream
)

// tenant is a client with leases, each of which has one key.
type tenant struct {
	*clientv3.Client
	ids []clientv3.LeaseID
}

type leaseRow struct {
	name    string
	workers int
	op      func(ctx context.Context, t tenant) error
	paused  bool // one member does not respond
	shared  bool // root and the user both use the user's leases
}

// The rows that share leases come first: later ones add root's to the list.
var leaseRows = []leaseRow{
	{name: "leases: list 3,000", workers: 1, op: listLeases, shared: true},
	{name: "leases: list 3,000, member paused", workers: 1, op: listLeases, shared: true, paused: true},
	{name: "leases: renew 1,000, member paused", workers: 1, op: renewMany, shared: true, paused: true},
	{name: "leases: renew 1,000", workers: 1, op: renewMany, shared: true},
	{name: "leases: renew 1", workers: 1, op: renewOne, shared: true},
	{name: "leases: time to live, with keys", workers: 1, op: timeToLive, shared: true},
	{name: "leases: grant, put and revoke", workers: 1, op: cycle, shared: true},
	{name: "leases: put, 1 writer", workers: 1, op: putLeased},
	{name: "leases: put, 128 writers", workers: 128, op: putLeased},
	{name: "leases: list 6,000, half root's", workers: 1, op: listLeases},
}

const restartRow = "leases: renew 1,000 after a restart"

func (t tenant) anyLease() clientv3.LeaseID { return t.ids[random.IntN(len(t.ids))] }

func listLeases(ctx context.Context, t tenant) error { return errOf(t.Leases(ctx)) }

func renewOne(ctx context.Context, t tenant) error { return errOf(t.KeepAliveOnce(ctx, t.anyLease())) }

func renewMany(ctx context.Context, t tenant) error {
	g, ctx := errgroup.WithContext(ctx)
	stream, err := pb.NewLeaseClient(t.ActiveConnection()).LeaseKeepAlive(ctx)
	g.Go(func() error {
		for i := 0; i < burst && err == nil; i++ {
			if resp, err := stream.Recv(); err != nil || resp.TTL <= 0 {
				return errors.Join(errors.New("a lease was not renewed"), err)
			}
		}
		return err
	})
	if err == nil {
		for _, id := range t.ids[random.IntN(leaseCount-burst):][:burst] {
			_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}) // Recv returns the error
		}
	}
	return g.Wait()
}

func timeToLive(ctx context.Context, t tenant) error {
	return errOf(t.TimeToLive(ctx, t.anyLease(), clientv3.WithAttachedKeys()))
}

func (t tenant) attach(ctx context.Context, id clientv3.LeaseID) error {
	return errOf(t.Put(ctx, fmt.Sprintf("%sleased/%x", prefix, id), "", clientv3.WithLease(id)))
}

func putLeased(ctx context.Context, t tenant) error { return t.attach(ctx, t.anyLease()) }

func (t tenant) grant(ctx context.Context) (clientv3.LeaseID, error) {
	resp, err := t.Grant(ctx, leaseTTL)
	if err != nil {
		return 0, err
	}
	return resp.ID, t.attach(ctx, resp.ID)
}

func cycle(ctx context.Context, t tenant) error {
	id, err := t.grant(ctx)
	if err != nil {
		return err
	}
	return errOf(t.Revoke(ctx, id))
}

// grantAll gives the tenant leases of its own.
func (t *tenant) grantAll(ctx context.Context) error {
	t.ids = make([]clientv3.LeaseID, leaseCount)
	return load.Each(ctx, 64, leaseCount, func(ctx context.Context, i int) (err error) {
		t.ids[i], err = t.grant(ctx)
		return err
	})
}

const leaseFormat = "%-36s %10s %10s %14s\n"

func (o *options) reportLeases(name string, root, user float64) {
	text := func(seconds float64) time.Duration {
		return time.Duration(seconds * float64(time.Second)).Round(10 * time.Microsecond)
	}
	fmt.Printf(leaseFormat, name, text(root), text(user), fmt.Sprintf("%.2f", user/root))
	o.sheet.Add(name+": a user's time × root's", user/root, floor.AtMost(3))
}

// compareLeases prints how long each row's operation takes for root and the user.
func (o *options) compareLeases(ctx context.Context, s *protected) error {
	rows := slices.DeleteFunc(slices.Clone(leaseRows), func(r leaseRow) bool { return !o.run.MatchString(r.name) })
	if len(rows) == 0 && !o.run.MatchString(restartRow) {
		return nil
	}
	var root, user tenant
	for name, t := range map[string]*tenant{"root": &root, benchUser: &user} {
		cli, err := login(s.url, name)
		if err != nil {
			return err
		}
		defer cli.Close()
		t.Client = cli
	}
	if err := user.grantAll(ctx); err != nil {
		return err
	}
	root.ids = user.ids
	fmt.Printf("\n"+leaseFormat, "", "root", "user", "user to root")
	for i, row := range rows {
		if !row.shared && (i == 0 || rows[i-1].shared) {
			if err := root.grantAll(ctx); err != nil {
				return err
			}
		}
		if err := o.measureLeases(ctx, s, row, root, user); err != nil {
			return fmt.Errorf("%s: %w", row.name, err)
		}
	}
	if !o.run.MatchString(restartRow) {
		return nil
	}
	return o.measureRestarts(ctx, s, user.ids)
}

func (o *options) measureLeases(ctx context.Context, s *protected, row leaseRow, tenants ...tenant) (err error) {
	if row.paused {
		member := s.behind.Member(o.members - 1)
		if err := member.Freeze(); err != nil {
			return err
		}
		defer func() { err = errors.Join(err, member.Thaw()) }()
	}
	results, err := o.measure(ctx, []string{"root", "user"}, row.workers, func(ctx context.Context, i int) error {
		return row.op(ctx, tenants[i])
	})
	if err == nil {
		seconds := func(r *load.Result) float64 { return r.Latency.Quantile(0.5).Seconds() }
		o.reportLeases(row.name, results[0].Median(seconds), results[1].Median(seconds))
	}
	return err
}

// measureRestarts times the first renewals on servers that have granted nothing.
func (o *options) measureRestarts(ctx context.Context, s *protected, ids []clientv3.LeaseID) error {
	results := map[string]load.Rounds{}
	for range o.rounds {
		for _, name := range []string{"root", benchUser} {
			elapsed, err := s.firstRenewals(ctx, name, ids)
			if err != nil {
				return fmt.Errorf("%s: %w", restartRow, err)
			}
			results[name] = append(results[name], &load.Result{Elapsed: elapsed})
		}
	}
	seconds := func(r *load.Result) float64 { return r.Elapsed.Seconds() }
	o.reportLeases(restartRow, results["root"].Median(seconds), results[benchUser].Median(seconds))
	return nil
}

func (s *protected) firstRenewals(
	ctx context.Context, user string, ids []clientv3.LeaseID,
) (_ time.Duration, err error) {
	process, err := served.Start(ctx, s.binary, s.flags...)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, process.Stop()) }()
	cli, err := login(process.URL, user)
	if err != nil {
		return 0, err
	}
	defer cli.Close()
	began := time.Now()
	err = renewMany(ctx, tenant{cli, ids})
	return time.Since(began), err
}
