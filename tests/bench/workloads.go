package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/metaetcd/metaetcd/internal/testutil/seed"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	valueSize = 256
	// keyCount is the number of keys loaded for the put and get benchmarks.
	keyCount = 20_000
	listSize = 1_000
	// keysPerWorker is the number of keys that each worker updates in turn.
	keysPerWorker = 8
	// loaders is the number of workers that write the initial keys.
	loaders = 64
)

// random has a fixed seed, so that runs can be compared.
var random = seed.New(1)

var value = load.Value(valueSize)

func key(i int) string { return fmt.Sprintf("/bench/keys/%06d", i) }

func randomKey() string { return key(random.IntN(keyCount)) }

func loadKeys(ctx context.Context, s *rig.Side) error {
	return load.Each(ctx, loaders, keyCount, func(ctx context.Context, i int) error {
		_, err := s.Put(ctx, key(i), value)
		return err
	})
}

// put overwrites one of the existing keys.
func put(_ context.Context, s *rig.Side, _ int) (load.Op, error) {
	return func(ctx context.Context, _ int) error {
		_, err := s.Put(ctx, randomKey(), value)
		return err
	}, nil
}

// guardedPut overwrites one of the existing keys on the condition that the process
// still leads, as the workers of a controller do.
func guardedPut(ctx context.Context, s *rig.Side, _ int) (load.Op, error) {
	leader := fmt.Sprintf("/bench/leaders/%08x", random.Uint32())
	elected, err := s.Put(ctx, leader, "")
	if err != nil {
		return nil, err
	}
	leads := clientv3.Compare(clientv3.CreateRevision(leader), "=", elected.Header.Revision)
	return func(ctx context.Context, _ int) error {
		resp, err := s.Txn(ctx).If(leads).Then(clientv3.OpPut(randomKey(), value)).Commit()
		if err == nil && !resp.Succeeded {
			err = errors.New("the leader's key has changed")
		}
		return err
	}, nil
}

// putNew writes keys that never existed.
func putNew(_ context.Context, s *rig.Side, _ int) (load.Op, error) {
	var next atomic.Int64
	return func(ctx context.Context, _ int) error {
		_, err := s.Put(ctx, fmt.Sprintf("/bench/new/%010d", next.Add(1)), value)
		return err
	}, nil
}

// create writes keys on the condition that they do not exist.
func create(_ context.Context, s *rig.Side, _ int) (load.Op, error) {
	var next atomic.Int64
	return func(ctx context.Context, _ int) error {
		k := fmt.Sprintf("/bench/created/%010d", next.Add(1))
		return swap(ctx, s, k, 0, nil)
	}, nil
}

const updatePrefix = "/bench/cas/"

// update updates each worker's own keys by compare-and-swap, as Kubernetes
// does.
func update(ctx context.Context, s *rig.Side, workers int) (load.Op, error) {
	type state struct {
		revs [keysPerWorker]int64
		turn int
	}
	states := make([]state, workers)
	process := random.Uint32()
	name := func(worker, i int) string { return fmt.Sprintf("%s%08x/%04d/%d", updatePrefix, process, worker, i) }
	err := load.Each(ctx, loaders, workers, func(ctx context.Context, w int) error {
		for i := range keysPerWorker {
			resp, err := s.Put(ctx, name(w, i), value)
			if err != nil {
				return err
			}
			states[w].revs[i] = resp.Header.Revision
		}
		return nil
	})
	return func(ctx context.Context, worker int) error {
		st := &states[worker]
		st.turn = (st.turn + 1) % keysPerWorker
		return swap(ctx, s, name(worker, st.turn), st.revs[st.turn], &st.revs[st.turn])
	}, err
}

// swap writes k if its mod revision is rev and returns an error otherwise. It
// stores the new revision in newRev unless that is nil.
func swap(ctx context.Context, s *rig.Side, k string, rev int64, newRev *int64) error {
	txn := s.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(k), "=", rev)).Then(clientv3.OpPut(k, value))
	if rev > 0 {
		txn = txn.Else(clientv3.OpGet(k))
	}
	resp, err := txn.Commit()
	if err != nil {
		return err
	}
	if !resp.Succeeded {
		return fmt.Errorf("%s is not at revision %d, though it has only one writer: %v", k, rev, resp.Responses)
	}
	if newRev != nil {
		*newRev = resp.Header.Revision
	}
	return nil
}

// get reads one of the existing keys.
func get(opts ...clientv3.OpOption) func(context.Context, *rig.Side, int) (load.Op, error) {
	return func(_ context.Context, s *rig.Side, _ int) (load.Op, error) {
		return func(ctx context.Context, _ int) error {
			resp, err := s.Get(ctx, randomKey(), opts...)
			if err == nil && len(resp.Kvs) != 1 {
				err = errors.New("a key is missing")
			}
			return err
		}, nil
	}
}

// list reads listSize keys under one prefix.
func list(ctx context.Context, s *rig.Side, _ int) (load.Op, error) {
	const prefix = "/bench/list/"
	err := load.Each(ctx, loaders, listSize, func(ctx context.Context, i int) error {
		_, err := s.Put(ctx, fmt.Sprintf("%s%s-%04d", prefix, strings.Repeat("x", 20), i), value)
		return err
	})
	return func(ctx context.Context, _ int) error {
		resp, err := s.Get(ctx, prefix, clientv3.WithPrefix())
		if err == nil && len(resp.Kvs) != listSize {
			err = fmt.Errorf("a list has %d keys, not %d", len(resp.Kvs), listSize)
		}
		return err
	}, err
}
