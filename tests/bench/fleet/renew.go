package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// usage is what the processes and the servers have done during one window.
type usage struct {
	duration           time.Duration
	renewers           Report
	watcher, bystander Report        // zero before they have joined
	store, coordinator time.Duration // processor times; store has the leases
	busy               float64       // processors
}

// measureRenewals measures the renewing processes alone, and then with the
// watching ones. A window opens only when its processes are ready.
func (r *run) measureRenewals(ctx context.Context) (err error) {
	work := make([]assignment, r.processes)
	for i := range work {
		work[i] = assignment{
			Watched: leasePrefix,
			First:   i * r.leases / r.processes,
			End:     (i + 1) * r.leases / r.processes,
			Writers: r.writers,
		}
	}
	renewers, err := r.spawn(work...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stop(renewers)) }()
	if r.alone, err = r.observe(ctx, "alone", renewers, nil); err != nil {
		return err
	}

	began := time.Now()
	watchers, err := r.spawn(assignment{Watched: leasePrefix}, assignment{Watched: objectPrefix})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, stop(watchers)) }()
	r.join = time.Since(began)
	r.joined, err = r.observe(ctx, "joined", renewers, watchers)
	return err
}

// spawn starts a process for each assignment, and waits until all are ready.
func (r *run) spawn(work ...assignment) ([]*rig.Child, error) {
	children := make([]*rig.Child, len(work))
	var g errgroup.Group
	for i, a := range work {
		a.Target = r.cluster.Target
		g.Go(func() (err error) {
			children[i], err = rig.Spawn(roleProcess, a)
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return nil, errors.Join(err, stop(children))
	}
	return children, nil
}

func stop(children []*rig.Child) (err error) {
	for _, c := range children {
		if c != nil {
			err = errors.Join(err, c.Stop())
		}
	}
	return err
}

// observe measures one window. watchers is empty, or has the process that watches
// the leases and then the bystander.
func (r *run) observe(ctx context.Context, name string, renewers, watchers []*rig.Child) (usage, error) {
	u := usage{duration: r.duration}
	children := slices.Concat(renewers, watchers)
	reports := make([]Report, len(children))
	g, ctx := errgroup.WithContext(ctx)
	for i, c := range children {
		w := Window{Duration: r.duration, Profile: r.profile(fmt.Sprintf("%s-%d", name, i))}
		g.Go(func() (err error) {
			reports[i], err = rig.Call[Report](ctx, c, w)
			return err
		})
	}
	g.Go(func() error { return r.observeServers(ctx, &u) })
	if err := g.Wait(); err != nil {
		return u, err
	}
	for _, p := range reports[:len(renewers)] {
		u.renewers.Renewals += p.Renewals
		u.renewers.Events += p.Events
		u.renewers.Allocations += p.Allocations
		u.renewers.CPU += p.CPU
		u.renewers.Heap = max(u.renewers.Heap, p.Heap)
	}
	if len(watchers) > 0 {
		u.watcher, u.bystander = reports[len(renewers)], reports[len(renewers)+1]
	}
	return u, nil
}

func (r *run) observeServers(ctx context.Context, u *usage) error {
	machine := load.StartCPU()
	storeBefore, coordinatorBefore, err := r.serverTimes()
	if err != nil {
		return err
	}
	if err := sleep(ctx, r.duration); err != nil {
		return err
	}
	store, coordinator, err := r.serverTimes()
	u.store, u.coordinator, u.busy = store-storeBefore, coordinator-coordinatorBefore, machine.Busy()
	return err
}

// serverTimes returns the processor times of the leases' etcd and of the coordinator.
func (r *run) serverTimes() (store, coordinator time.Duration, err error) {
	first, err := load.ProcessTime(r.cluster.Lessor().PID)
	if err != nil || r.side == rig.Plain {
		return first, 0, err
	}
	store, err = load.ProcessTime(r.cluster.Member(0).PID)
	return store, first, err
}
