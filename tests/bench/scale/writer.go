//go:build linux

package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	roleWriter    = "writer"
	prefix        = "/bench/"
	valueSize     = 2 << 10
	keysPerWriter = 4
)

// assignment is the work of one writing process. The process warms up until
// From and then measures for Duration, so all processes count the same time.
type assignment struct {
	Target   rig.Target
	Process  int
	Writers  int
	From     time.Time
	Duration time.Duration
}

// report is what one writing process measured.
type report struct {
	Updates  int64
	Events   int64 // received by its watch
	P50, P99 time.Duration
}

// writerRole behaves like an API server: it watches every key, with previous
// values, and updates its own keys by compare-and-swap.
func writerRole(ctx context.Context, config []byte) (string, func() error, error) {
	var a assignment
	if err := json.Unmarshal(config, &a); err != nil {
		return "", nil, err
	}
	side, err := a.Target.Open(ctx)
	if err != nil {
		return "", nil, err
	}
	r, err := a.measure(ctx, side)
	if err != nil {
		return "", nil, errors.Join(err, side.Close())
	}
	line, err := json.Marshal(r)
	return string(line), side.Close, err
}

func (a assignment) measure(ctx context.Context, side *rig.Side) (report, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	if time.Now().After(a.From) {
		return report{}, errors.New("the warm-up ended before the process had connected: raise -warmup")
	}
	until := a.From.Add(a.Duration)
	counts := func(t time.Time) bool { return t.After(a.From) && t.Before(until) }

	var events atomic.Int64
	watch := side.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithPrevKV())
	go func() {
		for resp := range watch {
			if err := resp.Err(); err != nil {
				cancel(fmt.Errorf("watch: %w", err))
			}
			if counts(time.Now()) {
				events.Add(int64(len(resp.Events)))
			}
		}
	}()

	// One run covers the warm-up too. A pause between the two would drain the
	// queues and let the throttled disks catch up.
	update := a.updater(side)
	latencies := make([]load.Hist, a.Writers)
	_, err := load.Run(ctx, a.Writers, time.Until(until), func(ctx context.Context, writer int) error {
		begin := time.Now()
		err := update(ctx, writer)
		if end := time.Now(); counts(end) {
			latencies[writer].Add(end.Sub(begin))
		}
		return err
	})
	if err := errors.Join(context.Cause(ctx), err); err != nil {
		return report{}, err
	}
	var all load.Hist
	for i := range latencies {
		all.Merge(&latencies[i])
	}
	return report{Updates: int64(all.Count()), Events: events.Load(), P50: all.Quantile(0.5), P99: all.Quantile(0.99)}, nil
}

// updater returns an operation that replaces the writer's next key if the key
// is still at the revision of its last update.
func (a assignment) updater(side *rig.Side) load.Op {
	value := make([]byte, valueSize)
	_, _ = rand.Read(value)
	type state struct {
		revisions [keysPerWriter]int64
		next      int
	}
	states := make([]state, a.Writers)
	return func(ctx context.Context, writer int) error {
		s := &states[writer]
		s.next = (s.next + 1) % keysPerWriter
		key := fmt.Sprintf("%s%d/%04d/%d", prefix, a.Process, writer, s.next)
		resp, err := side.Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision(key), "=", s.revisions[s.next])).
			Then(clientv3.OpPut(key, string(value))).
			Commit()
		if err != nil {
			return err
		}
		if !resp.Succeeded {
			return fmt.Errorf("%s has changed, but has only one writer", key)
		}
		s.revisions[s.next] = resp.Header.Revision
		return nil
	}
}
