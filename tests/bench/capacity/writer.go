//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/metaetcd/metaetcd/tests/internal/rig"
)

const (
	// The writer updates nodes, which are on all members and not in the dataset.
	nodes         = "/registry/minions/"
	nodeCount     = 200
	nodeBytes     = 4000
	writeInterval = 50 * time.Millisecond
)

// client is this process's client of the meta cluster.
type client struct {
	*rig.Side
	received atomic.Int64 // bytes of responses, without those of streams
}

// withClient starts the etcds, and opens the meta cluster for use.
func (s *site) withClient(ctx context.Context, use func(*client) error) (err error) {
	if err := s.start(); err != nil {
		return err
	}
	c, t := &client{}, s.target()
	t.Options = []grpc.DialOption{grpc.WithChainUnaryInterceptor(c.count)}
	if c.Side, err = t.Open(ctx); err != nil {
		return err
	}
	return errors.Join(use(c), c.Close())
}

func (c *client) count(
	ctx context.Context, method string, req, resp any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	err := invoke(ctx, method, req, resp, conn, opts...)
	if m, ok := resp.(proto.Message); ok {
		c.received.Add(int64(proto.Size(m)))
	}
	return err
}

// beside calls tick at intervals while work runs. An error of either ends both.
func beside(ctx context.Context, interval time.Duration, tick, work func(context.Context) error) error {
	g, ctx := errgroup.WithContext(ctx)
	done := make(chan struct{})
	g.Go(func() error {
		defer close(done)
		return work(ctx)
	})
	g.Go(func() error {
		for {
			select {
			case <-done:
				return nil
			case <-time.After(interval):
			}
			if err := tick(ctx); err != nil {
				return err
			}
		}
	})
	return g.Wait()
}

// underLoad runs work beside the writer and the compactions. It fails if a put
// fails, or if an acknowledged one is missing afterwards. The writer leaves out
// the keys of a lost member, if one is named.
func (s *site) underLoad(ctx context.Context, c *client, r *result, lost string, work func(context.Context) error) error {
	acknowledged := map[string]int64{}
	puts := 0
	put := func(ctx context.Context) error {
		puts++
		key := fmt.Sprint(nodes, puts%nodeCount)
		if c.Meta.MembersOf(key)[0] == lost {
			return nil
		}
		begun := time.Now()
		resp, err := c.Put(ctx, key, value(nodeBytes))
		if err != nil {
			return fmt.Errorf("the writer: %w", err)
		}
		acknowledged[key] = resp.Header.Revision
		r.LongestPut = max(r.LongestPut, time.Since(begun))
		return nil
	}
	compact := func(ctx context.Context) error {
		if lost != "" || time.Now().Before(s.CompactAt) { // A compaction needs all members.
			return nil
		}
		return s.compact(ctx, c, r)
	}
	err := beside(ctx, time.Second, compact, func(ctx context.Context) error { return beside(ctx, writeInterval, put, work) })
	if err != nil {
		return err
	}
	for key, revision := range acknowledged {
		resp, err := c.Get(ctx, key)
		if err != nil {
			return err
		}
		if len(resp.Kvs) == 0 || resp.Kvs[0].ModRevision != revision {
			return fmt.Errorf("the put of %s at revision %d is lost", key, revision)
		}
	}
	return nil
}

// compact discards the history before its previous call, as an API server does.
func (s *site) compact(ctx context.Context, c *client, r *result) (err error) {
	if s.CompactTo != 0 {
		if _, err := c.Compact(ctx, s.CompactTo); err != nil && !errors.Is(err, rpctypes.ErrCompacted) {
			return fmt.Errorf("compacting: %w", err)
		}
		r.Compactions++
	}
	s.CompactAt = time.Now().Add(s.compaction)
	s.CompactTo, err = c.Meta.Revision(ctx)
	return err
}
