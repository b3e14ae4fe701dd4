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

// getAndUpdate reads one of the worker's keys and then updates it by
// compare-and-swap, as an API server does without a cached object. Each get
// runs while the other workers' writes are in flight.
func getAndUpdate(_ context.Context, s *rig.Side, _ int) (load.Op, error) {
	return func(ctx context.Context, worker int) error {
		k := fmt.Sprintf("/bench/objects/%04d/%d", worker, random.IntN(keysPerWorker))
		resp, err := s.Get(ctx, k)
		if err != nil {
			return err
		}
		rev := int64(0)
		if len(resp.Kvs) == 1 {
			rev = resp.Kvs[0].ModRevision
		}
		return swap(ctx, s, k, rev, nil)
	}, nil
}

const (
	resources       = 60
	resourcesPrefix = "/bench/resources/"
	watchedWriters  = 96
)

func resourcePrefix(i int) string { return fmt.Sprintf("%s%02d/", resourcesPrefix, i) }

// eachResource returns one prefix per resource, as an API server watches them.
func eachResource() (prefixes []string) {
	for i := range resources {
		prefixes = append(prefixes, resourcePrefix(i))
	}
	return prefixes
}

// putWatched puts keys of all resources from every process but the first. Each
// of those processes watches the given prefixes. The first process stands for a
// controller and only watches one resource.
func putWatched(prefixes ...string) prepareFunc {
	return func(ctx context.Context, s *rig.Side) (round, error) {
		err := discardEvents(ctx, s, resourcePrefix(0))
		for _, server := range s.Others {
			for _, prefix := range prefixes {
				err = errors.Join(err, discardEvents(ctx, server, prefix))
			}
		}
		return func(ctx context.Context, d time.Duration) (*load.Result, error) {
			return load.Run(ctx, watchedWriters, d, func(ctx context.Context, worker int) error {
				k := fmt.Sprintf("%s%04d", resourcePrefix(random.IntN(resources)), worker)
				_, err := s.Others[worker%len(s.Others)].Put(ctx, k, value)
				return err
			})
		}, err
	}
}

// discardEvents watches a prefix until the side is closed.
func discardEvents(ctx context.Context, s *rig.Side, prefix string) error {
	events := s.Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	if created := <-events; !created.Created {
		return errors.Join(fmt.Errorf("the watch of %s was not created", prefix), created.Err())
	}
	go func() {
		for open := true; open; {
			_, open = <-events
		}
	}()
	return nil
}
