//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
)

const keysPerTxn = 100

// memory reports the peak of resident memory for each number of keys, and how
// it grows from the first number.
func (o *options) memory(ctx context.Context) error {
	var firstBackup, firstImport float64
	for i, keys := range o.keys {
		dir, backupPeak, err := o.backUp(ctx, keys)
		if err != nil {
			return err
		}
		importPeak, err := o.restore(ctx, dir, keys)
		if err := errors.Join(err, os.RemoveAll(dir)); err != nil {
			return err
		}
		if i == 0 {
			firstBackup, firstImport = float64(backupPeak), float64(importPeak)
			continue
		}
		growth := fmt.Sprintf(" at %d keys, × that at %d", keys, o.keys[0])
		o.sheet.Add("memory of backup run"+growth, float64(backupPeak)/firstBackup, floor.AtMost(1.5))
		o.sheet.Add("memory of import"+growth, float64(importPeak)/firstImport, floor.AtMost(1.5))
	}
	return nil
}

func report(what string, keys int, c *command, start time.Time) {
	fmt.Printf("memory of %s, %d keys: %d MiB (it took %.0f s)\n", what, keys, c.peak>>20, time.Since(start).Seconds())
}

func (o *options) backUp(ctx context.Context, keys int) (dir string, peak int64, err error) {
	cluster, err := o.pinned().Meta(members) // Each transaction stays on one member, which makes the filling quick.
	if err != nil {
		return "", 0, err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	side, err := cluster.Open(ctx)
	if err != nil {
		return "", 0, err
	}
	if err = errors.Join(fill(ctx, side, members, keys/members), side.Close()); err != nil {
		return "", 0, err
	}
	start := time.Now()
	backup, dir, err := o.startBackup(ctx, cluster.Target)
	if err != nil {
		return "", 0, err
	}
	err = backup.stop()
	report("backup run", keys, backup, start)
	return dir, backup.peak, err
}

func (o *options) restore(ctx context.Context, dir string, keys int) (peak int64, err error) {
	cluster, err := o.layout.Meta(members)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	start := time.Now()
	restore, err := o.start(ctx, cluster.Target, "import", "--from", dir)
	if err != nil {
		return 0, err
	}
	err = restore.wait()
	report("import", keys, restore, start)
	return restore.peak, err
}
