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
	Watched    string      // a prefix, watched with previous values
	First, End int         // the numbers of the leases that it renews
	Writers    int         // 0 if it only watches
	Marks      []time.Time // when it takes samples; it ends at the last
	Profile    string      // the file for a CPU profile between the first and the last
}

// sample is what a process has done since its start.
type sample struct {
	Renewals, Events int64
	Allocations      int64 // requests for stamps
	CPU              time.Duration
}

// report is what a process has measured.
type report struct {
	Samples []sample // one for each mark
	Heap    uint64   // live bytes at the last
}

// process is a running assignment.
type process struct {
	assignment
	side             *rig.Side
	metrics          *prometheus.Registry
	renewals, events atomic.Int64
}

func processRole(ctx context.Context, config []byte) (_ string, _ func() error, err error) {
	p := &process{metrics: prometheus.NewRegistry()}
	if err := json.Unmarshal(config, &p.assignment); err != nil {
		return "", nil, err
	}
	p.Target.Metrics = p.metrics
	if p.side, err = p.Target.Open(ctx); err != nil {
		return "", nil, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go func() { cancel(p.watch(ctx)) }()
	if p.Writers > 0 {
		go func() { cancel(p.renew(ctx)) }()
	}
	r, err := p.observe(ctx)
	if err != nil {
		return "", nil, errors.Join(err, p.side.Close())
	}
	line, err := json.Marshal(r)
	return string(line), p.side.Close, err
}

func (p *process) watch(ctx context.Context) error {
	for resp := range p.side.Watch(ctx, p.Watched, clientv3.WithPrefix(), clientv3.WithPrevKV()) {
		if err := resp.Err(); err != nil {
			return fmt.Errorf("watch: %w", err)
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
	return load.Each(ctx, p.Writers, p.Writers, func(ctx context.Context, writer int) error {
		for i := writer; ; i += p.Writers {
			if i >= len(revisions) {
				i = writer
			}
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
	})
}

// observe takes the samples.
func (p *process) observe(ctx context.Context) (r report, err error) {
	if time.Now().After(p.Marks[0]) {
		return r, errors.New("the measurement began before the process had connected")
	}
	for i, mark := range p.Marks {
		if err := sleepUntil(ctx, mark); err != nil {
			return r, err
		}
		s, err := p.sample()
		if err != nil {
			return r, err
		}
		r.Samples = append(r.Samples, s)
		if i == 0 && p.Profile != "" {
			stop, err := startProfile(p.Profile)
			if err != nil {
				return r, err
			}
			defer stop()
		}
	}
	runtime.GC()
	var memory runtime.MemStats
	runtime.ReadMemStats(&memory)
	r.Heap = memory.HeapAlloc
	return r, nil
}

func (p *process) sample() (s sample, err error) {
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

func sleepUntil(ctx context.Context, t time.Time) error {
	select {
	case <-time.After(time.Until(t)):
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
