package main

import (
	"context"
	"encoding/json"
	"errors"
	"runtime/metrics"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const roleMover = "mover"

// moverLogBytes keeps the events of the steady load, which every process holds,
// from hiding the memory that the move takes.
const moverLogBytes = 1 << 20

// moverConfig describes the addition of one member.
type moverConfig struct {
	rig.Target
	Spare    rig.Address
	Rate     int64
	Distance time.Duration
}

// moved is what a mover has measured, in bytes.
type moved struct {
	Planned int64  // of the keys that the new member is to own
	Copied  int64  // including keys that were copied again
	Heap    uint64 // the most that was live after a garbage collection

	Freezes uint64
	Frozen  time.Duration // in all of them, with the checks before each
}

// delayed delays each request and its response by half a round trip.
func delayed(trip time.Duration) grpc.DialOption {
	return grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		time.Sleep(trip / 2)
		defer time.Sleep(trip / 2)
		return invoke(ctx, method, req, reply, cc, opts...)
	})
}

// addMember opens the meta cluster as another process, and adds the spare.
func (cfg moverConfig) addMember(ctx context.Context, onProgress func(metaetcd.Progress)) (err error) {
	cfg.Options = []grpc.DialOption{delayed(cfg.Distance)}
	spare, err := rig.Dial(ctx, cfg.Spare.Endpoint, delayed(cfg.Distance))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, spare.Close()) }()
	cfg.LogBytes = moverLogBytes
	side, err := cfg.Open(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, side.Close()) }()
	return side.Meta.AddMember(ctx, metaetcd.Member{Name: cfg.Spare.Name, Client: spare}, metaetcd.Rebalance{BytesPerSecond: cfg.Rate, OnProgress: onProgress})
}

func moverRole(ctx context.Context, config []byte) (string, func() error, error) {
	var cfg moverConfig
	if err := json.Unmarshal(config, &cfg); err != nil {
		return "", nil, err
	}
	var m moved
	registry := prometheus.NewRegistry()
	cfg.Metrics = registry
	live := []metrics.Sample{{Name: "/gc/heap/live:bytes"}}
	err := cfg.addMember(ctx, func(p metaetcd.Progress) {
		metrics.Read(live)
		m = moved{Planned: p.TotalBytes, Copied: p.Bytes, Heap: max(m.Heap, live[0].Value.Uint64())}
		if p.Phase == metaetcd.PhaseDone {
			m.Freezes, m.Frozen = freezes(registry)
		}
	})
	response, _ := json.Marshal(m) // integers can always be encoded
	return string(response), func() error { return nil }, err
}

// freezes returns the number and the total duration of a mover's freezes.
func freezes(registry prometheus.Gatherer) (uint64, time.Duration) {
	families, _ := registry.Gather() // without the metric, the report shows none
	for _, f := range families {
		if f.GetName() == "metaetcd_reshard_freeze_seconds" {
			h := f.GetMetric()[0].GetHistogram()
			return h.GetSampleCount(), time.Duration(h.GetSampleSum() * float64(time.Second))
		}
	}
	return 0, 0
}

// moveInChild runs a mover in a process of its own, until it is done.
func moveInChild(cfg moverConfig) (m moved, err error) {
	child, err := rig.Spawn(roleMover, cfg)
	if err != nil {
		return m, err
	}
	return m, errors.Join(json.Unmarshal([]byte(child.Answer), &m), child.Stop())
}

// move is a mover that runs in this process.
type move struct {
	latest   atomic.Pointer[metaetcd.Phase]
	reported chan struct{}
	cancel   context.CancelFunc
	done     chan struct{}
	err      error // valid once done is closed
}

func startMove(ctx context.Context, cfg moverConfig) *move {
	ctx, cancel := context.WithCancel(ctx)
	m := &move{reported: make(chan struct{}, 1), cancel: cancel, done: make(chan struct{})}
	m.latest.Store(new(metaetcd.PhaseChecking))
	go func() {
		defer close(m.done)
		m.err = cfg.addMember(ctx, func(p metaetcd.Progress) {
			m.latest.Store(&p.Phase)
			select {
			case m.reported <- struct{}{}:
			default:
			}
		})
	}()
	return m
}

func (m *move) phase() metaetcd.Phase { return *m.latest.Load() }

// reach waits until the move is in a phase. It returns false if it ends first.
func (m *move) reach(phase metaetcd.Phase) bool {
	for m.phase() != phase {
		select {
		case <-m.reported:
		case <-m.done:
			return false
		}
	}
	return true
}

func (m *move) wait() error {
	<-m.done
	return m.err
}

func (m *move) stop() {
	m.cancel()
	<-m.done
}
