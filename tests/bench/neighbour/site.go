//go:build linux

package main

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

const (
	eventsPrefix, leasesPrefix = "/events/", "/leases/"
	eventsMember, leasesMember = 0, 1
)

// site is the servers and processes of one side.
type site struct {
	events    *rig.Server
	leases    *rig.Server
	disks     *throttle.Disks // nil unless the trouble is a flood
	late      atomic.Bool     // the late stream is late now
	processes []*process
	cleanup   []func() error
}

// process is one program's access to the two kinds of keys.
type process struct {
	events, leases *rig.Side
	metrics        *prometheus.Registry
}

// start starts the servers and connects the processes. The caller must call stop,
// also after an error.
func (s *site) start(ctx context.Context, o *options, t trouble, meta bool) (err error) {
	names, layout, cgroup := rig.MemberNames(2), o.layout, ""
	if t.flood {
		if s.disks, err = throttle.New(layout.Dir, throttle.Limits{}); err != nil {
			return err
		}
		s.cleanup = append(s.cleanup, s.disks.Remove)
		if cgroup, err = s.disks.Group("events"); err != nil {
			return err
		}
	}
	layout.Placement = []metaetcd.Rule{
		{Prefix: eventsPrefix, Members: []string{names[eventsMember]}},
		{Prefix: leasesPrefix, Members: []string{names[leasesMember]}},
	}
	layout.Start = func(cfg rig.ServerConfig) (*rig.Server, error) {
		switch cfg.Name {
		case names[eventsMember]:
			cfg.Cgroup = cgroup
		case names[leasesMember]:
			cfg.CommitDelay = o.commit
		}
		return rig.Process(cfg)
	}
	// The plain side uses the same two servers directly.
	cluster, err := layout.Meta(len(names))
	if err != nil {
		return err
	}
	s.cleanup = append(s.cleanup, cluster.Stop)
	s.events, s.leases = cluster.Member(eventsMember), cluster.Member(leasesMember)
	for i := range o.processes {
		target := cluster.Target
		late := t.late && i == o.processes-1
		if late || o.away > 0 {
			target.Options = []grpc.DialOption{rig.Delayed(func(endpoint string) time.Duration {
				switch {
				case endpoint == cluster.Coordinator:
					return 0
				case endpoint == s.events.Endpoint && late && s.late.Load():
					return o.away + lateBy
				}
				return o.away
			})}
		}
		if err := s.connect(ctx, target, meta); err != nil {
			return err
		}
	}
	return nil
}

// connect adds a process.
func (s *site) connect(ctx context.Context, target rig.Target, meta bool) (err error) {
	open := func(t rig.Target) (*rig.Side, error) {
		side, err := t.Open(ctx)
		if err == nil {
			s.cleanup = append(s.cleanup, side.Close)
		}
		return side, err
	}
	p := &process{metrics: prometheus.NewRegistry()}
	s.processes = append(s.processes, p)
	if meta {
		target.Metrics = p.metrics
		p.events, err = open(target)
		p.leases = p.events
		return err
	}
	if p.events, err = open(rig.Target{Members: target.Members[eventsMember:][:1], Options: target.Options}); err != nil {
		return err
	}
	p.leases, err = open(rig.Target{Members: target.Members[leasesMember:][:1], Options: target.Options})
	return err
}

// afflict causes the trouble until ctx is done.
func (s *site) afflict(ctx context.Context, t trouble) error {
	switch {
	case t.flood:
		if err := s.disks.Limit(throttle.Limits{Bytes: floodBytes}); err != nil {
			return err
		}
		<-ctx.Done()
		return s.disks.Lift()
	case t.late:
		s.late.Store(true)
		<-ctx.Done()
		s.late.Store(false)
	case t.hang:
		for sleep(ctx, time.Second-hangFor) {
			if err := s.events.Freeze(); err != nil {
				return err
			}
			sleep(ctx, hangFor)
			if err := s.events.Thaw(); err != nil {
				return err
			}
		}
	}
	return nil
}

func (s *site) stop() error {
	var errs []error
	for _, f := range slices.Backward(s.cleanup) {
		errs = append(errs, f())
	}
	return errors.Join(errs...)
}

// counters are sums over the metrics of all processes.
type counters struct{ fences, rejected, held float64 }

func (s *site) counters() (c counters, err error) {
	for _, p := range s.processes {
		families, err := p.metrics.Gather()
		if err != nil {
			return c, err
		}
		for _, f := range families {
			for _, m := range f.GetMetric() {
				name, n := f.GetName(), m.GetCounter().GetValue()
				if labels := m.GetLabel(); len(labels) > 0 {
					name += " " + labels[len(labels)-1].GetValue()
				}
				switch name {
				case "metaetcd_fences_raised_total":
					c.fences += n
				case "metaetcd_conflicts_total fenced":
					c.rejected += n
				case "metaetcd_clock_held":
					c.held += m.GetGauge().GetValue()
				}
			}
		}
	}
	return c, nil
}

// sleep waits for d, and returns false if ctx is done first.
func sleep(ctx context.Context, d time.Duration) bool {
	select {
	case <-time.After(d):
		return true
	case <-ctx.Done():
		return false
	}
}
