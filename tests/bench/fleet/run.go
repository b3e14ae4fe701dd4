package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	starts       = 5
	lists        = 3
	healthChecks = 32
)

// result is what one side has measured.
type result struct {
	startSmall, start, list, health time.Duration

	alone  usage         // with only the renewing processes
	join   time.Duration // until the two watching processes were ready, under that load
	joined usage         // with them too
}

// run is the measurement of one side.
type run struct {
	*options
	result
	side    string
	cluster *rig.Cluster
}

func (o *options) run(ctx context.Context, side string) (_ *result, err error) {
	r := &run{options: o, side: side}
	if side == rig.Plain {
		r.cluster, err = o.layout.Plain()
	} else {
		r.cluster, err = o.layout.Meta(3)
	}
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, r.cluster.Stop()) }()
	r.cluster.LogBytes = o.logBytes

	leases, objects := o.leases/10/txnKeys*txnKeys, o.objects/10/txnKeys*txnKeys
	for _, step := range []struct {
		name string
		run  func() error
	}{
		{"create a tenth of the keys", func() error { return r.fill(ctx, 0, leases, 0, objects) }},
		{"start processes", func() error { return r.measureStart(&r.startSmall) }},
		{"create the other keys", func() error { return r.fill(ctx, leases, o.leases, objects, o.objects) }},
		{"start processes", func() error { return r.measureStart(&r.start) }},
		{"check health", func() error { return r.measureHealth(ctx) }},
		{"list", func() error { return r.measureList(ctx) }},
		{"renew", func() error { return r.measureRenewals(ctx) }},
	} {
		began := time.Now()
		if err := step.run(); err != nil {
			return nil, fmt.Errorf("%s: %w", step.name, err)
		}
		fmt.Fprintf(os.Stderr, "%-5s %5.1f s  %s\n", side, time.Since(began).Seconds(), step.name)
	}
	return &r.result, nil
}

// with opens the store for one step, so that no further process takes part in
// the others.
func (r *run) with(ctx context.Context, use func(*rig.Side) error) error {
	side, err := r.cluster.Open(ctx)
	if err != nil {
		return err
	}
	return errors.Join(use(side), side.Close())
}

func (r *run) fill(ctx context.Context, firstLease, leases, firstObject, objects int) error {
	return r.with(ctx, func(side *rig.Side) error {
		if err := fill(ctx, side, leaseKey, leaseBytes, firstLease, leases); err != nil {
			return err
		}
		return fill(ctx, side, objectKey, objectBytes, firstObject, objects)
	})
}

// measureStart sets median to the time from a new process to its first write.
func (r *run) measureStart(median *time.Duration) error {
	var times []time.Duration
	for range starts {
		began := time.Now()
		child, err := rig.Spawn(roleStarter, r.cluster.Target)
		if err != nil {
			return err
		}
		times = append(times, time.Since(began))
		if err := child.Stop(); err != nil {
			return err
		}
	}
	slices.Sort(times)
	*median = times[starts/2]
	return nil
}

// measureHealth finds the mean time of Client.Health, which probes call often.
func (r *run) measureHealth(ctx context.Context) error {
	if r.side == rig.Plain {
		return nil
	}
	return r.with(ctx, func(side *rig.Side) error {
		began := time.Now()
		defer func() { r.health = time.Since(began) / healthChecks }()
		return load.Each(ctx, 1, healthChecks, func(ctx context.Context, _ int) error { return side.Meta.Health(ctx) })
	})
}

// measureList finds the median time of a list of all objects. The first one after
// the keys are created can take twice as long as the others, on either side.
func (r *run) measureList(ctx context.Context) error {
	if path := r.profile("list"); path != "" {
		stop, err := startProfile(path)
		if err != nil {
			return err
		}
		defer stop()
	}
	return r.with(ctx, func(side *rig.Side) error {
		var times []time.Duration
		for range lists {
			began := time.Now()
			if err := list(ctx, side, r.objects); err != nil {
				return err
			}
			times = append(times, time.Since(began).Round(time.Millisecond))
		}
		fmt.Fprintf(os.Stderr, "%-5s lists took %v\n", r.side, times)
		slices.Sort(times)
		r.list = times[lists/2]
		return nil
	})
}

// profile returns the file for a CPU profile, or "" for none.
func (r *run) profile(name string) string {
	if r.profiles == "" || r.side == rig.Plain {
		return ""
	}
	return filepath.Join(r.profiles, name+".prof")
}
