//go:build linux

package main

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os/exec"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/throttle"
)

const (
	valueSize = 2048
	warmup    = 2 * time.Second
)

// measure starts servers on the scenario's disks, and returns their puts per second.
// For a plain etcd, it also returns the advice that the etcd gets during the load.
func (o *options) measure(ctx context.Context, s scenario, start func(rig.Layout) (*rig.Cluster, error)) (_ float64, a advice, err error) {
	disks, err := throttle.New(o.layout.Dir, throttle.Limits{})
	if err != nil {
		return 0, a, err
	}
	defer func() { err = errors.Join(err, disks.Remove()) }()
	layout := o.layout
	layout.Cgroup = disks.Group
	layout.SyncDelay = s.sync
	cluster, err := start(layout)
	if err != nil {
		return 0, a, err
	}
	defer func() { err = errors.Join(err, disks.Lift(), cluster.Stop()) }()
	side, err := cluster.Open(ctx)
	if err != nil {
		return 0, a, err
	}
	defer func() { err = errors.Join(err, side.Close()) }()
	put, err := s.prepare(ctx, side, disks)
	if err != nil {
		return 0, a, err
	}

	var asking errgroup.Group
	if side.Meta == nil {
		asking.Go(func() (err error) {
			a, err = o.ask(ctx, cluster.Members[0].Endpoint)
			return err
		})
	}
	result, err := load.Run(ctx, s.writers, o.length, put)
	if err := errors.Join(err, asking.Wait()); err != nil {
		return 0, a, err
	}
	return result.Rate(), a, nil
}

// prepare ages the database, imposes the limits, and warms up. It returns the load.
func (s scenario) prepare(ctx context.Context, kv clientv3.KV, disks *throttle.Disks) (load.Op, error) {
	keys := make([]string, s.keys)
	for i := range keys {
		keys[i] = fmt.Sprint("/app/objects/", i)
	}
	if err := load.Age(ctx, kv, keys, valueSize); err != nil {
		return nil, err
	}
	random := seed.New(1)
	value := load.Value(valueSize)
	put := func(ctx context.Context, _ int) error {
		_, err := kv.Put(ctx, keys[random.IntN(len(keys))], value)
		return err
	}
	paced := func(ctx context.Context, worker int) error {
		next := time.Now().Add(time.Duration(2 * random.Float64() * float64(s.interval)))
		err := put(ctx, worker)
		time.Sleep(time.Until(next))
		return err
	}
	if s.compacts {
		const workers = 512
		if err := load.Each(ctx, workers, len(keys)/2, put); err != nil {
			return nil, err
		}
	}
	if err := disks.Limit(s.limits); err != nil {
		return nil, err
	}
	if _, err := load.Run(ctx, s.writers, warmup, paced); err != nil || !s.compacts {
		return paced, err
	}
	now, err := kv.Get(ctx, keys[0])
	if err != nil {
		return nil, err
	}
	_, err = kv.Compact(ctx, now.Header.Revision) // etcd continues in the background
	return paced, err
}

// advice is a part of what `metaetcd placement --from` prints as JSON.
type advice struct {
	Kind, Verdict string
	Etcds         [1]struct {
		Disk struct {
			P99    float64 `json:"fsync_p99_seconds"`
			Sync   float64 `json:"fsync_mean_seconds"`
			Commit float64 `json:"commit_seconds"`

			Busy, Committing, Compacting float64
		}
	}
	Layout *struct {
		YAML    string
		Members []struct{ Member string }
	}
}

func (a advice) String() string {
	d := a.Etcds[0].Disk
	return fmt.Sprintf("syncs of %.1f ms (p99 %.1f) for %.0f%% of the time, commits of %.1f ms for %.0f%%, compacting for %.0f%%\n  %s",
		1000*d.Sync, 1000*d.P99, 100*d.Busy, 1000*d.Commit, 100*d.Committing, 100*d.Compacting, a.Verdict)
}

// ask returns the advice on an etcd. Its quota is so large that only the disk decides.
func (o *options) ask(ctx context.Context, endpoint string) (advice, error) {
	var log bytes.Buffer
	cmd := exec.CommandContext(ctx, o.binary, "placement", "--from=http://"+endpoint, "--watch="+o.length.String(),
		"--quota=1TB", "--rate=0", "--write-out=json")
	cmd.Stderr = &log
	out, err := cmd.Output()
	if err != nil {
		return advice{}, fmt.Errorf("metaetcd placement: %w: %s", err, &log)
	}
	var printed struct{ Advice advice }
	err = json.Unmarshal(out, &printed)
	return printed.Advice, err
}
