package main

import (
	"context"
	"fmt"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/load"
)

const (
	leasePrefix  = "/registry/leases/"
	objectPrefix = "/registry/pods/"
	leaseBytes   = 450
	objectBytes  = 1 << 10

	// Keys are created in transactions of txnKeys. Those of one transaction are
	// in one namespace, and so on one member.
	txnKeys       = 25
	namespaceKeys = 40 * txnKeys
	loaders       = 32

	pageKeys = 10_000
)

func leaseKey(i int) string { return fmt.Sprintf("%skube-node-lease/node-%07d", leasePrefix, i) }

func objectKey(i int) string {
	return fmt.Sprintf("%steam-%05d/pod-%08d", objectPrefix, i/namespaceKeys, i)
}

// fill puts the keys with the numbers from first up to, but without, end. first
// must be a multiple of txnKeys.
func fill(ctx context.Context, kv clientv3.KV, key func(int) string, size, first, end int) error {
	value := load.Value(size)
	return load.Each(ctx, loaders, (end-first+txnKeys-1)/txnKeys, func(ctx context.Context, txn int) error {
		var puts []clientv3.Op
		for i := first + txn*txnKeys; i < end && len(puts) < txnKeys; i++ {
			puts = append(puts, clientv3.OpPut(key(i), value))
		}
		_, err := kv.Txn(ctx).Then(puts...).Commit()
		return err
	})
}

// list reads all objects at one revision, in pages, as a watch cache does.
func list(ctx context.Context, kv clientv3.KV, want int) error {
	key, end := objectPrefix, clientv3.GetPrefixRangeEnd(objectPrefix)
	var revision int64
	for got := 0; ; {
		page, err := kv.Get(ctx, key, clientv3.WithRange(end), clientv3.WithLimit(pageKeys), clientv3.WithRev(revision))
		if err != nil {
			return err
		}
		if got += len(page.Kvs); !page.More {
			if got != want {
				return fmt.Errorf("the list has %d objects instead of %d", got, want)
			}
			return nil
		}
		if revision == 0 {
			revision = page.Header.Revision
		}
		key = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
	}
}
