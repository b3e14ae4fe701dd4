//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const keysPerTxn = 100

// memory reports the peak of resident memory, for each number of keys.
func (o *options) memory(ctx context.Context) error {
	for _, keys := range o.keys {
		dir, err := o.backUp(ctx, keys)
		if err == nil {
			err = errors.Join(o.restore(ctx, dir, keys), os.RemoveAll(dir))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func report(what string, keys int, c *command, start time.Time) {
	fmt.Printf("memory of %s, %d keys: %d MiB (it took %.0f s)\n", what, keys, c.peak>>20, time.Since(start).Seconds())
}

func (o *options) backUp(ctx context.Context, keys int) (dir string, err error) {
	// Each transaction stays on one member, which makes the filling quick.
	layout, names := o.layout, rig.MemberNames(members)
	for _, name := range names {
		layout.Placement = append(layout.Placement, metaetcd.Rule{Prefix: "/" + name + "/", Members: []string{name}})
	}
	cluster, err := layout.Meta(members)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	side, err := cluster.Open(ctx)
	if err != nil {
		return "", err
	}
	err = load.Each(ctx, 2*members, keys/keysPerTxn, func(ctx context.Context, txn int) error {
		puts := make([]clientv3.Op, keysPerTxn)
		for i := range puts {
			puts[i] = clientv3.OpPut(fmt.Sprintf("/%s/%08d/%d", names[txn%members], txn, i), value())
		}
		_, err := side.Txn(ctx).Then(puts...).Commit()
		return err
	})
	if err = errors.Join(err, side.Close()); err != nil {
		return "", err
	}
	start := time.Now()
	backup, dir, err := o.startBackup(ctx, cluster.Target)
	if err == nil {
		err = backup.stop()
		report("backup run", keys, backup, start)
	}
	return dir, err
}

func (o *options) restore(ctx context.Context, dir string, keys int) (err error) {
	cluster, err := o.layout.Meta(members)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	start := time.Now()
	restore, err := o.start(ctx, cluster.Target, "import", "--from", dir)
	if err == nil {
		err = restore.wait()
		report("import", keys, restore, start)
	}
	return err
}
