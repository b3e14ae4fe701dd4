//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/threehosts"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

// This file compares the shipped three nodes with an etcd of three servers, both over
// TLS. There is one client for each host.

// deployment is one way to set up and use the three hosts.
type deployment struct {
	name    string
	plain   bool
	library bool // otherwise the clients use the users' port
	oneDisk bool // the servers of a host share it; otherwise each has its own
}

// The others are compared with the first. A steady series runs only the first two.
var deployments = []deployment{
	{name: "plain etcd", plain: true, oneDisk: true},
	{name: "library, a disk for each server", library: true},
	{name: "serve, a disk for each server"},
	{name: "library, a disk for each host", library: true, oneDisk: true},
}

const deployedFormat = "%-32s %9s %8s %8s %7s %7s\n"

func (o *options) measureDeployed(ctx context.Context, sheet *floor.Sheet) error {
	fmt.Printf("\n%s: three hosts with TLS; the writes to each disk are limited to %s\n", o.name, o.disk)
	o.printConditions()
	fmt.Printf("3 clients, each with a watch of all keys and %d writers of %d-byte values\n\n",
		o.writers, valueSize)
	fmt.Printf(deployedFormat, "", "per s", "p50", "p99", "cores", "× etcd")
	var plain float64
	selected := deployments
	if o.steady {
		selected = deployments[:2]
	}
	for _, d := range selected {
		r, err := o.runDeployed(ctx, d)
		if err != nil {
			return fmt.Errorf("%s: %w", d.name, err)
		}
		if d.plain {
			plain = r.rate()
		}
		fmt.Printf(deployedFormat, d.name, fmt.Sprintf("%.0f", r.rate()), r.total.P50.Round(time.Millisecond),
			r.total.P99.Round(time.Millisecond), fmt.Sprintf("%.2f", r.busy), fmt.Sprintf("%.2f", r.rate()/plain))
		o.printDetails(r)
		if !d.oneDisk {
			sheet.Add(fmt.Sprintf("%s: %s, × one etcd", o.name, d.name), r.rate()/plain, o.floor(len(threehosts.Members)))
		}
	}
	return nil
}

// runDeployed measures a deployment on new hosts.
func (o *options) runDeployed(ctx context.Context, d deployment) (r *result, err error) {
	throttled, err := throttle.New(o.layout.Dir, o.disk)
	if err != nil {
		return nil, err
	}
	h, err := threehosts.New(ctx, threehosts.Config{Dir: o.layout.Dir, CoordinatorDir: o.layout.CoordinatorDir, SyncDelay: o.syncDelay})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, h.Remove(), throttled.Remove()) }()
	with, clusters := h.WithNodes, threehosts.Members
	if d.plain {
		with, clusters = h.WithEtcd, []string{threehosts.Plain}
	}
	err = with(ctx, func(ctx context.Context) (err error) {
		var processes []process
		for i := range o.processes {
			c, err := d.connect(ctx, h, h.IPs[i%len(h.IPs)])
			if err != nil {
				return err
			}
			defer func() { _ = c.Close() }()
			if err := threehosts.Await(ctx, func(ctx context.Context) error { _, err := c.Get(ctx, prefix); return err }); err != nil {
				return err
			}
			if i == 0 {
				if err := o.age(ctx, c, len(clusters)); err != nil {
					return err
				}
			}
			p, err := o.assign(i, len(clusters)).prepare(ctx, &rig.Side{KV: c, Watcher: c})
			if err != nil {
				return err
			}
			processes = append(processes, p)
		}
		defer func() { err = errors.Join(err, throttled.Lift()) }()
		r = &result{elapsed: o.duration}
		if r.disks, err = d.assignDisks(h, throttled, clusters); err != nil {
			return err
		}
		r.total, err = o.load(ctx, processes, r.observer(func() (u usage, err error) {
			u.written, err = disks{Disks: throttled}.written()
			return u, err
		}))
		return err
	})
	return r, err
}

type client interface {
	clientv3.KV
	clientv3.Watcher
}

func (d deployment) connect(ctx context.Context, h *threehosts.Hosts, ip string) (client, error) {
	if d.library {
		return metaetcd.Connect(ctx, h.ConfigFile(ip))
	}
	return h.Login("user", ip).Dial()
}

// assignDisks throttles the servers of clusters, and returns the number of disks.
func (d deployment) assignDisks(h *threehosts.Hosts, disks *throttle.Disks, clusters []string) (int, error) {
	groups := map[string]string{}
	for _, cluster := range clusters {
		pids, err := h.Servers(cluster)
		if err != nil {
			return 0, err
		}
		for host, pid := range pids {
			name := h.IPs[host]
			if !d.oneDisk {
				name += "-" + cluster
			}
			if groups[name] == "" {
				if groups[name], err = disks.Group(name); err != nil {
					return 0, err
				}
			}
			if err := throttle.Move(pid, groups[name]); err != nil {
				return 0, err
			}
		}
	}
	return len(groups), nil
}
