package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"runtime"
	"runtime/pprof"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	roleProcess = "process"
	roleStarter = "starter"
)

// starterRole responds once it has opened the store and written a key.
func starterRole(ctx context.Context, config []byte) (string, func() error, error) {
	var target rig.Target
	if err := json.Unmarshal(config, &target); err != nil {
		return "", nil, err
	}
	side, err := target.Open(ctx)
	if err != nil {
		return "", nil, err
	}
	if _, err := side.Put(ctx, "/registry/masterleases/new", "value"); err != nil {
		return "", nil, errors.Join(err, side.Close())
	}
	return "written", side.Close, nil
}

// assignment is the work of a process that behaves like an API server.
type assignment struct {
	Target     rig.Target
	Watched    string // a prefix, watched with previous values
	First, End int    // the numbers of the leases that it renews
	Writers    int    // 0 if it only watches
}

// Window asks a process to measure itself, from now on.
type Window struct {
	Duration time.Duration
	Profile  string // the file for a CPU profile; empty: none
}

// Report is what processes have done during a window.
type Report struct {
	Renewals, Events int64
	Allocations      int64 // requests for stamps
	CPU              time.Duration
	Heap             uint64 // live bytes at its end, of the process that has most
}

// process is a running assignment.
type process struct {
	assignment
	side             *rig.Side
	metrics          *prometheus.Registry
	renewals, events atomic.Int64
	// ready gets a value when the watch runs, and when a writer has renewed each of its leases.
	ready chan struct{}
}

// processRole responds once it watches, and has renewed each of its leases. It
// continues with both until it is stopped, and measures itself on request.
func processRole(ctx context.Context, config []byte) (_ string, _ func() error, err error) {
	p := &process{metrics: prometheus.NewRegistry()}
	if err := json.Unmarshal(config, &p.assignment); err != nil {
		return "", nil, err
	}
	p.Target.Metrics = p.metrics
	if p.side, err = p.Target.Open(ctx); err != nil {
		return "", nil, err
	}
	p.ready = make(chan struct{}, 1+p.Writers)
	ctx, cancel := context.WithCancelCause(ctx)
	go func() { cancel(p.watch(ctx)) }()
	if p.Writers > 0 {
		go func() { cancel(p.renew(ctx)) }()
	}
	for range cap(p.ready) {
		select {
		case <-p.ready:
		case <-ctx.Done():
			return "", nil, errors.Join(context.Cause(ctx), p.side.Close())
		}
	}
	address, stop, err := rig.Offer(ctx, func(w Window) (Report, error) { return p.measure(ctx, w) })
	if err != nil {
		return "", nil, errors.Join(err, p.side.Close())
	}
	return address, func() error { return errors.Join(stop(), p.side.Close()) }, nil
}

func (p *process) watch(ctx context.Context) error {
	for resp := range p.side.Watch(ctx, p.Watched, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify()) {
		if err := resp.Err(); err != nil {
			return fmt.Errorf("watch: %w", err)
		}
		if resp.Created {
			p.ready <- struct{}{}
		}
		p.events.Add(int64(len(resp.Events)))
	}
	return errors.New("the watch has ended")
}

// renew updates the process's leases in turn, with Kubernetes' transaction.
func (p *process) renew(ctx context.Context) error {
	listed, err := p.side.Get(ctx, leaseKey(p.First), clientv3.WithRange(leaseKey(p.End)))
	if err != nil {
		return err
	}
	revisions := make([]int64, len(listed.Kvs))
	for i, kv := range listed.Kvs {
		revisions[i] = kv.ModRevision
	}
	value := load.Value(leaseBytes)
	renewEach := func(ctx context.Context, writer int) error {
		for i := writer; i < len(revisions); i += p.Writers {
			key := leaseKey(p.First + i)
			resp, err := p.side.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(key), "=", revisions[i])).
				Then(clientv3.OpPut(key, value)).Else(clientv3.OpGet(key)).Commit()
			if err != nil {
				return err
			}
			if !resp.Succeeded {
				return fmt.Errorf("%s has changed, but has only one writer", key)
			}
			revisions[i] = resp.Header.Revision
			p.renewals.Add(1)
		}
		return nil
	}
	return load.Each(ctx, p.Writers, p.Writers, func(ctx context.Context, writer int) error {
		if err := renewEach(ctx, writer); err != nil {
			return err
		}
		p.ready <- struct{}{}
		for {
			if err := renewEach(ctx, writer); err != nil {
				return err
			}
		}
	})
}

func (p *process) measure(ctx context.Context, w Window) (Report, error) {
	if w.Profile != "" {
		stop, err := startProfile(w.Profile)
		if err != nil {
			return Report{}, err
		}
		defer stop()
	}
	before, err := p.sinceStart()
	if err != nil {
		return Report{}, err
	}
	if err := sleep(ctx, w.Duration); err != nil {
		return Report{}, err
	}
	after, err := p.sinceStart()
	if err != nil {
		return Report{}, err
	}
	runtime.GC()
	var memory runtime.MemStats
	runtime.ReadMemStats(&memory)
	return Report{
		Renewals:    after.Renewals - before.Renewals,
		Events:      after.Events - before.Events,
		Allocations: after.Allocations - before.Allocations,
		CPU:         after.CPU - before.CPU,
		Heap:        memory.HeapAlloc,
	}, nil
}

// sinceStart returns what the process has done so far, without its heap.
func (p *process) sinceStart() (s Report, err error) {
	s.Renewals, s.Events = p.renewals.Load(), p.events.Load()
	if s.CPU, err = load.ProcessTime(0); err != nil {
		return s, err
	}
	families, err := p.metrics.Gather()
	for _, f := range families {
		if f.GetName() == "metaetcd_stamps_per_add" {
			s.Allocations = int64(f.GetMetric()[0].GetHistogram().GetSampleCount())
		}
	}
	return s, err
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

func startProfile(path string) (stop func(), err error) {
	file, err := os.Create(path)
	if err != nil {
		return nil, err
	}
	if err := pprof.StartCPUProfile(file); err != nil {
		return nil, errors.Join(err, file.Close())
	}
	return func() {
		pprof.StopCPUProfile()
		_ = file.Close()
	}, nil
}
