//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/snapshot"
	etcdutl "go.etcd.io/etcd/etcdutl/v3/snapshot"
	"go.uber.org/zap"

	"github.com/metaetcd/metaetcd/tests/internal/floor"
	"github.com/metaetcd/metaetcd/tests/internal/load"
)

// importTime compares `metaetcd import` of an etcd's snapshot with etcdutl's
// restore of it, in turns, for the first number of keys.
func (o *options) importTime(ctx context.Context) error {
	file := filepath.Join(o.work, "snapshot.db")
	if err := o.saveEtcd(ctx, file, o.keys[0], value); err != nil {
		return err
	}
	var ratios []float64
	for range o.rounds {
		restored, err := o.timeRestore(file)
		if err != nil {
			return err
		}
		imported, err := o.timeImport(ctx, file)
		if err != nil {
			return err
		}
		fmt.Printf("etcdutl's restore %.2f s, import %.2f s\n", restored.Seconds(), imported.Seconds())
		ratios = append(ratios, imported.Seconds()/restored.Seconds())
	}
	slices.Sort(ratios)
	name := fmt.Sprintf("import of %d keys, time × etcdutl's restore", o.keys[0])
	o.sheet.Add(name, ratios[len(ratios)/2], floor.AtMost(8))
	return os.Remove(file)
}

// saveEtcd fills a plain etcd, and saves its snapshot.
func (o *options) saveEtcd(ctx context.Context, file string, keys int, value func() string) (err error) {
	cluster, err := o.layout.Plain()
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	side, err := cluster.Open(ctx)
	if err != nil {
		return err
	}
	err = load.Each(ctx, 2*members, keys/keysPerTxn, func(ctx context.Context, txn int) error {
		puts := make([]clientv3.Op, keysPerTxn)
		for i := range puts {
			puts[i] = clientv3.OpPut(fmt.Sprintf("/registry/pods/%03d/%08d", i, txn), value())
		}
		_, err := side.Txn(ctx).Then(puts...).Commit()
		return err
	})
	if err = errors.Join(err, side.Close()); err != nil {
		return err
	}
	from := clientv3.Config{Endpoints: []string{cluster.Members[0].Endpoint}, Logger: zap.NewNop()}
	_, err = snapshot.SaveWithVersion(ctx, zap.NewNop(), from, file)
	return err
}

// timeRestore does not count the start of an etcd on the restored directory.
func (o *options) timeRestore(file string) (time.Duration, error) {
	const name, peer = "restored", "http://127.0.0.1:2380" // nothing listens
	dir, start := filepath.Join(o.work, name), time.Now()
	err := etcdutl.NewV3(zap.NewNop()).Restore(etcdutl.RestoreConfig{
		SnapshotPath: file, Name: name, OutputDataDir: dir,
		PeerURLs: []string{peer}, InitialCluster: name + "=" + peer, InitialClusterToken: name,
	})
	took := time.Since(start)
	return took, errors.Join(err, os.RemoveAll(dir))
}

func (o *options) timeImport(ctx context.Context, file string) (took time.Duration, err error) {
	cluster, err := o.layout.Meta(members)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, cluster.Stop()) }()
	start := time.Now()
	c, err := o.start(ctx, cluster.Target, "import", "--from", file)
	if err == nil {
		err = c.wait()
	}
	return time.Since(start), err
}
