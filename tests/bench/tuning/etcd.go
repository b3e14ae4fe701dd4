//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"

	"github.com/metaetcd/metaetcd/internal/syncutil"
	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

// etcd is a running server and its client.
type etcd struct {
	*clientv3.Client
	server       *rig.Server
	puts         atomic.Int64
	acknowledged syncutil.Watermark // the highest revision
}

func start(ctx context.Context, cfg rig.ServerConfig) (*etcd, error) {
	server, err := rig.Process(cfg)
	if err != nil {
		return nil, err
	}
	client, err := rig.Dial(ctx, server.Endpoint)
	if err != nil {
		return nil, errors.Join(err, server.Stop())
	}
	return &etcd{Client: client, server: server}, nil
}

func (e *etcd) stop() error { return errors.Join(e.Close(), e.server.Stop()) }

// put returns an operation that overwrites the next key.
func (e *etcd) put(keys []string, size int) load.Op {
	value := load.Value(size)
	return func(ctx context.Context, _ int) error {
		resp, err := e.Put(ctx, keys[int(e.puts.Add(1))%len(keys)], value)
		if err == nil {
			e.acknowledged.Raise(resp.Header.Revision)
		}
		return err
	}
}

// print measures puts, and prints their throughput and p99.
func (e *etcd) print(ctx context.Context, keys []string, writers, size int, d time.Duration) error {
	r, err := load.Run(ctx, writers, d, e.put(keys, size))
	if err == nil {
		fmt.Printf(" %7.0f/s %8s", r.Rate(), rig.Short(r.Latency.Quantile(0.99)))
	}
	return err
}

// crash writes for d, and kills the server while the writes go on.
func (e *etcd) crash(ctx context.Context, keys []string, d time.Duration) error {
	ctx, cancel := context.WithCancel(ctx)
	killed := make(chan error)
	time.AfterFunc(d, func() {
		err := unix.Kill(e.server.PID, unix.SIGKILL)
		cancel()
		killed <- err
	})
	_, _ = load.Run(ctx, 600, 2*d, e.put(keys, valueSize)) // The last puts fail.
	err := <-killed
	_ = e.stop() // It reports the signal.
	return err
}
