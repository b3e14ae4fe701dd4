//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"
	"time"

	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const restoredKeys = 45_000

// putBack compares `backup restore` with `member replace`, for the same keys. The restore
// spreads them over all members, so each of its transactions is a two-phase commit.
func (o *options) putBack(ctx context.Context) error {
	file := filepath.Join(o.work, "restored.db")
	replacing, err := o.saveAndReplace(ctx, file)
	if err != nil {
		return err
	}
	restoring, err := o.restoreSpread(ctx, file)
	if err != nil {
		return err
	}
	fmt.Printf("%d keys: member replace took %.1f s, and backup restore %.1f s\n", restoredKeys, replacing.Seconds(), restoring.Seconds())
	o.sheet.Add("time of backup restore, × that of member replace", restoring.Seconds()/replacing.Seconds(), floor.AtMost(1.25))
	return nil
}

// saveAndReplace saves a meta cluster whose first member has all keys, and replaces that.
func (o *options) saveAndReplace(ctx context.Context, file string) (took time.Duration, err error) {
	cluster, err := o.pinned().Meta(members)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	side, err := cluster.Open(ctx)
	if err != nil {
		return 0, err
	}
	if err := errors.Join(fill(ctx, side, 1, restoredKeys), side.Close()); err != nil {
		return 0, err
	}
	if _, err := o.time(ctx, cluster.Target, "snapshot", "save", file); err != nil {
		return 0, err
	}
	empty, err := o.layout.Plain()
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, empty.Stop()) }()
	target := cluster.Target
	target.Members = target.Members[1:]
	replacement := cluster.Members[0].Name + "=http://" + empty.Members[0].Endpoint
	return o.time(ctx, target, "member", "replace", replacement, "--from", file, "--yes", "--temp-dir", o.work)
}

func (o *options) restoreSpread(ctx context.Context, file string) (took time.Duration, err error) {
	cluster, err := o.layout.Meta(members)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	side, err := cluster.Open(ctx)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, side.Close()) }()
	writing, stop := context.WithCancel(ctx)
	var bystander sync.WaitGroup
	var latencies load.Hist
	bystander.Go(func() {
		for i := 0; syncutil.Pause(writing, 20*time.Millisecond) == nil; i++ {
			began := time.Now()
			_, _ = side.Put(writing, fmt.Sprint("bystander/", i), "") // It fails only at the end.
			latencies.Add(time.Since(began))
		}
	})
	took, err = o.time(ctx, cluster.Target, "backup", "restore", file, "--prefix=/", "--skip-origin-check", "--temp-dir", o.work)
	stop()
	bystander.Wait()
	fmt.Printf("another client's puts meanwhile: median %s, 99th percentile %s\n",
		rig.Short(latencies.Quantile(0.5)), rig.Short(latencies.Quantile(0.99)))
	return took, err
}

// time runs a command to its end.
func (o *options) time(ctx context.Context, on rig.Target, args ...string) (time.Duration, error) {
	began := time.Now()
	c, err := o.launch(ctx, append(args, flagsOf(on)...)...)
	if err != nil {
		return 0, err
	}
	err = c.wait()
	return time.Since(began), err
}
