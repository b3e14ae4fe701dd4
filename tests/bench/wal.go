package main

import (
	"context"
	"errors"
	"fmt"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// runLogged prints the WAL bytes per put, summed over a side's servers,
// including the coordinator.
func runLogged(ctx context.Context, o *options, out *table) error {
	const name = "write-ahead log per put, 128 writers"
	if !o.Run.MatchString(name) {
		return nil
	}
	var bytes pair[float64]
	for _, s := range o.sidesRun() {
		var err error
		if bytes[s], err = o.loggedPerPut(ctx, s); err != nil {
			return fmt.Errorf("%s: %s: %w", name, s, err)
		}
	}
	out.bytesRow(name, floor.AtMost(1.1), o.sidesRun(), bytes)
	return nil
}

func (o *options) loggedPerPut(ctx context.Context, s side) (_ float64, err error) {
	layout := o.Layout
	layout.Start = rig.Embed // the servers' metrics must be in this process
	cluster, opened, err := o.open(ctx, s, layout)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, opened.Close(), cluster.Stop()) }()
	var after [2]float64 // after creating the keys, and after the measured puts
	for i := range after {
		if err := putMany(ctx, opened); err != nil {
			return 0, err
		}
		if after[i], err = logged(); err != nil {
			return 0, err
		}
	}
	return (after[1] - after[0]) / allocOps, nil
}

// logged returns the WAL bytes written by all servers in this process.
func logged() (float64, error) {
	const name = "etcd_disk_wal_write_bytes_total"
	families, err := prometheus.DefaultGatherer.Gather()
	for _, f := range families {
		if f.GetName() == name {
			return f.GetMetric()[0].GetGauge().GetValue(), nil
		}
	}
	return 0, errors.Join(errors.New("no metric "+name), err)
}
