//go:build linux

package main

import (
	"fmt"

	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

// limit is what throttles the etcds of a series.
type limit interface {
	fmt.Stringer
	// impose throttles the etcds that run, and Lift ends that.
	impose() error
	Lift() error
	// Remove removes the control groups of etcds that have stopped.
	Remove() error
	// written returns what all etcds have written, or zeros if that is unknown.
	written() (writes, error)
}

// writes is what the etcds have written to their disks.
type writes struct{ bytes, operations int64 }

// newLimit returns the limit of the series, and makes the layout start the etcds
// in its control groups.
func (o *options) newLimit() (limit, error) {
	o.layout.SyncDelay = o.syncDelay
	o.layout.CoordinatorSyncDelay = o.coordinatorSyncDelay
	o.layout.EtcdFlags = o.etcdFlags
	if o.cores > 0 {
		p, err := throttle.NewProcessors()
		if err != nil {
			return nil, err
		}
		o.layout.Cgroup = p.Group
		o.layout.CoordinatorCgroup = p.Group
		return processors{p, o.cores}, nil
	}
	d, err := throttle.New(o.layout.Dir, throttle.Limits{})
	if err != nil {
		return nil, err
	}
	o.layout.Cgroup = d.Group
	return disks{d, o.disk}, nil
}

type processors struct {
	*throttle.Processors
	cores float64
}

func (p processors) String() string {
	return fmt.Sprintf("each etcd, including the coordinator, has a quota of %g cores in periods of %s", p.cores, throttle.Period)
}

func (p processors) impose() error { return p.Limit(p.cores) }

func (processors) written() (writes, error) { return writes{}, nil }

type disks struct {
	*throttle.Disks
	limits throttle.Limits
}

func (d disks) String() string {
	return fmt.Sprintf("the writes of each etcd but the coordinator to device %s are limited to %s", d.Device, d.limits)
}

func (d disks) impose() error { return d.Limit(d.limits) }

func (d disks) written() (total writes, err error) {
	bytes, err := d.Written()
	if err != nil {
		return total, err
	}
	operations, err := d.Operations()
	for name := range bytes {
		total.bytes += bytes[name]
		total.operations += operations[name]
	}
	return total, err
}
