package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// rangeDelete measures how long a watch with previous values takes to deliver
// the delete of n small keys: from the start of the delete or, with past, from
// the start of a later watch in a new process.
func rangeDelete(ctx context.Context, c *rig.Cluster, n int, past bool) (_ *row, err error) {
	const keysPerTxn = 100
	side, received, err := open(ctx, c)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, side.Close()) }()
	value := string(make([]byte, 32))
	err = load.Each(ctx, 8, n/keysPerTxn, func(ctx context.Context, i int) error {
		var puts []clientv3.Op
		for j := range keysPerTxn {
			puts = append(puts, clientv3.OpPut(fmt.Sprintf("%s%05d-%02d", prefix, i, j), value))
		}
		_, err := side.Txn(ctx).Then(puts...).Commit()
		return err
	})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	opts := []clientv3.OpOption{clientv3.WithPrefix(), clientv3.WithPrevKV()}
	var responses clientv3.WatchChan
	if !past {
		responses = side.Watch(ctx, prefix, append(opts, clientv3.WithCreatedNotify())...)
		<-responses
	}
	begun, before := time.Now(), received.Load()
	deleted, err := side.Delete(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	if past {
		var fresh *rig.Side
		if fresh, received, err = open(ctx, c); err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, fresh.Close()) }()
		begun, before = time.Now(), received.Load()
		responses = fresh.Watch(ctx, prefix, append(opts, clientv3.WithRev(deleted.Header.Revision))...)
	}
	resp := <-responses
	if len(resp.Events) != n {
		return nil, errors.Join(fmt.Errorf("the watch delivered %d events, not %d", len(resp.Events), n), resp.Err())
	}
	return &row{took: time.Since(begun), received: received.Load() - before}, nil
}
