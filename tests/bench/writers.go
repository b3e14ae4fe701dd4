package main

import (
	"context"
	"fmt"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// The loads in this file are for several processes that write at once. No two
// writers share a key, so any conflict between them is the library's doing.

// newKeys returns a generator of keys below the prefix. Each process has its
// own generator, and no key is returned twice.
func newKeys(prefix string) func() string {
	var next atomic.Int64
	process := random.Uint64()
	return func() string { return fmt.Sprintf("%s%016x-%010d", prefix, process, next.Add(1)) }
}

// createAndDelete makes each writer create a key and then delete it, both by
// compare-and-swap as in Kubernetes. Each of the two counts as an operation.
// With three routing segments, all keys share one slot. Under a rule that
// places pods by namespace, they share one member.
func createAndDelete(_ context.Context, s *rig.Side, workers int) (load.Op, error) {
	type object struct {
		key string
		rev int64 // 0: the writer's next operation is a create
	}
	objects := make([]object, workers)
	newKey := newKeys("/registry/pods/default/")
	return func(ctx context.Context, worker int) error {
		o := &objects[worker]
		if o.rev == 0 {
			o.key = newKey()
			return swap(ctx, s, o.key, 0, &o.rev)
		}
		resp, err := s.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(o.key), "=", o.rev)).
			Then(clientv3.OpDelete(o.key)).Else(clientv3.OpGet(o.key)).Commit()
		if err != nil {
			return err
		}
		if !resp.Succeeded {
			return fmt.Errorf("%s is no longer at revision %d, though it has only one writer", o.key, o.rev)
		}
		o.rev = 0
		return nil
	}, nil
}

// putNewKeys puts n keys that never existed in one transaction.
func putNewKeys(n int) func(context.Context, *rig.Side, int) (load.Op, error) {
	return func(_ context.Context, s *rig.Side, _ int) (load.Op, error) {
		newKey := newKeys("/bench/txn/")
		return func(ctx context.Context, _ int) error {
			puts := make([]clientv3.Op, n)
			for i := range puts {
				puts[i] = clientv3.OpPut(newKey(), value)
			}
			_, err := s.Txn(ctx).Then(puts...).Commit()
			return err
		}, nil
	}
}

// grantPutRevoke grants a lease, puts a new key with it and revokes it. The
// three requests count as one operation.
func grantPutRevoke(_ context.Context, s *rig.Side, _ int) (load.Op, error) {
	const ttl = 60
	newKey := newKeys("/bench/leased/")
	return func(ctx context.Context, _ int) error {
		lease, err := s.Grant(ctx, ttl)
		if err != nil {
			return err
		}
		if _, err := s.Put(ctx, newKey(), value, clientv3.WithLease(lease.ID)); err != nil {
			return err
		}
		_, err = s.Revoke(ctx, lease.ID)
		return err
	}, nil
}
