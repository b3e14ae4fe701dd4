package main

import (
	"context"
	"encoding/binary"
	"encoding/json"
	"errors"
	"os"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	roleIdle   = "idle"
	watchedKey = "/processes/watched"
	readKey    = "/processes/read"
)

// idleConfig names a nearly idle process's target and its result file.
type idleConfig struct {
	rig.Target
	Result string
	Seed   uint64
}

// observed holds what a process measured after the first event of the watched
// key.
type observed struct {
	Events, Gets []time.Duration
	Received     float64 // bytes per second
	counts
}

// counts holds a client's fence metrics.
type counts struct{ Raises, Fenced float64 }

func (c counts) minus(o counts) counts {
	return counts{c.Raises - o.Raises, c.Fenced - o.Fenced}
}

// idle is a nearly idle process.
type idle struct {
	side     *rig.Side
	reg      *prometheus.Registry
	received atomic.Int64

	mu       sync.Mutex
	began    time.Time // zero until the first event
	before   counts
	bytes    int64
	observed observed
	problems []error
}

// idleRole reads and watches until the parent process stops it.
func idleRole(ctx context.Context, config []byte) (string, func() error, error) {
	var cfg idleConfig
	if err := json.Unmarshal(config, &cfg); err != nil {
		return "", nil, err
	}
	p := &idle{reg: prometheus.NewRegistry()}
	cfg.Metrics, cfg.Received = p.reg, &p.received
	var err error
	if p.side, err = cfg.Open(ctx); err != nil {
		return "", nil, err
	}
	var wg sync.WaitGroup
	events := p.side.Watch(ctx, watchedKey)
	wg.Go(func() { p.watch(events) })
	wg.Go(func() { p.read(ctx, time.Duration(seed.New(cfg.Seed).Int64N(int64(time.Second)))) })
	return "ready", func() error {
		wg.Wait()
		err := p.result(cfg.Result)
		return errors.Join(err, p.side.Close())
	}, nil
}

func (p *idle) watch(events clientv3.WatchChan) {
	for resp := range events {
		now := time.Now()
		p.mu.Lock()
		for _, ev := range resp.Events {
			if p.began.IsZero() {
				p.began, p.bytes = now, p.received.Load()
				p.before, _ = countsOf(p.reg)
				continue
			}
			p.observed.Events = append(p.observed.Events, now.Sub(time.Unix(0, int64(binary.BigEndian.Uint64(ev.Kv.Value)))))
		}
		p.mu.Unlock()
	}
}

// read gets a key after the first wait, and then once a second.
func (p *idle) read(ctx context.Context, first time.Duration) {
	for wait := first; ; wait = time.Second {
		select {
		case <-time.After(wait):
		case <-ctx.Done():
			return
		}
		begun := time.Now()
		_, err := p.side.Get(ctx, readKey)
		p.mu.Lock()
		switch {
		case ctx.Err() != nil || p.began.IsZero():
		case err != nil:
			p.problems = append(p.problems, err)
		default:
			p.observed.Gets = append(p.observed.Gets, time.Since(begun))
		}
		p.mu.Unlock()
	}
}

func (p *idle) result(file string) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.problems) > 0 {
		return p.problems[0]
	}
	if p.began.IsZero() {
		return errors.New("no event received")
	}
	now, err := countsOf(p.reg)
	if err != nil {
		return err
	}
	p.observed.counts = now.minus(p.before)
	p.observed.Received = float64(p.received.Load()-p.bytes) / time.Since(p.began).Seconds()
	b, err := json.Marshal(p.observed)
	if err != nil {
		return err
	}
	return os.WriteFile(file, b, 0o600)
}

// countsOf sums a client's fence metrics. A plain etcd's client has none.
func countsOf(reg *prometheus.Registry) (c counts, err error) {
	families, err := reg.Gather()
	for _, f := range families {
		sum := 0.0
		for _, m := range f.GetMetric() {
			sum += m.GetCounter().GetValue()
		}
		switch f.GetName() {
		case "metaetcd_fences_raised_total":
			c.Raises = sum
		case "metaetcd_fenced_marks_total":
			c.Fenced = sum
		}
	}
	return c, err
}

func addAll(h *load.Hist, ds []time.Duration) {
	for _, d := range ds {
		h.Add(d)
	}
}
