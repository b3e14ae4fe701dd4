//go:build linux

package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/metaetcd/metaetcd/tests/internal/load"
	"github.com/metaetcd/metaetcd/tests/internal/rig"
	"github.com/metaetcd/metaetcd/tests/internal/served"
)

// distance is the round trip of the clients of distant rows.
const distance = 10 * time.Millisecond

// sides are the compared sites. The library and serve share a meta cluster.
type sides struct{ plain, library, serve *site }

// site is a way to reach a store.
type site struct {
	name   string
	target rig.Target
	pids   []int // of the processes whose CPU time counts
	caller client
	other  client // prepares the operations
}

type client struct {
	*clientv3.Client
	traffic *traffic
}

// stack holds what must be stopped, in the order in which it was started.
type stack []func() error

func (s *stack) push(stop func() error) { *s = append(*s, stop) }

func (s *stack) run() (err error) {
	for _, stop := range slices.Backward(*s) {
		err = errors.Join(err, stop())
	}
	return err
}

// open starts the servers that the options require, and fills the stores.
func (o *options) open(ctx context.Context, stops *stack) (s sides, err error) {
	meta, err := o.layout.Meta(o.members)
	if err != nil {
		return s, err
	}
	stops.push(meta.Stop)
	pids := []int{meta.Lessor().PID}
	for i := range o.members {
		pids = append(pids, meta.Member(i).PID)
	}
	if s.library, err = newSite(ctx, "library", meta.Target, pids, stops); err != nil || o.profile != "" {
		return s, err
	}

	plain, err := o.layout.Plain()
	if err != nil {
		return s, err
	}
	stops.push(plain.Stop)
	if s.plain, err = newSite(ctx, "plain etcd", plain.Target, []int{plain.Lessor().PID}, stops); err != nil || !o.serve {
		return s, err
	}
	s.serve, err = startServe(ctx, s.library, stops)
	return s, err
}

// newSite connects to an empty store, and writes the keys that all rows share.
func newSite(ctx context.Context, name string, target rig.Target, servers []int, stops *stack) (_ *site, err error) {
	s := &site{name: name, target: target, pids: append(servers, os.Getpid())}
	if s.caller, err = connect(ctx, target, 0, stops); err != nil {
		return nil, err
	}
	if s.other, err = connect(ctx, target, 0, stops); err != nil {
		return nil, err
	}
	for _, set := range keySets {
		if err := s.fill(ctx, set.prefix, set.keys, set.valueSize); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// startServe starts `metaetcd serve` on the library's meta cluster.
func startServe(ctx context.Context, library *site, stops *stack) (*site, error) {
	dir, err := os.MkdirTemp("", "metaetcd-serve-")
	if err != nil {
		return nil, err
	}
	stops.push(func() error { return os.RemoveAll(dir) })
	binary, err := served.Build(ctx, dir)
	if err != nil {
		return nil, err
	}
	cmd := exec.CommandContext(ctx, binary, append([]string{"serve"}, library.target.ServeFlags()...)...)
	server, err := served.StartCommand(cmd)
	if err != nil {
		return nil, err
	}
	stops.push(server.Stop)
	s := &site{
		name:   "serve",
		target: rig.Target{Members: []rig.Address{{Endpoint: server.URL}}},
		pids:   append([]int{cmd.Process.Pid}, library.pids...),
		other:  library.other,
	}
	s.caller, err = connect(ctx, s.target, 0, stops)
	return s, err
}

// connect starts a client, and adds a delay to each of its round trips.
func connect(ctx context.Context, target rig.Target, delay time.Duration, stops *stack) (c client, err error) {
	c.traffic = &traffic{}
	target.Options = []grpc.DialOption{grpc.WithStatsHandler(c.traffic)}
	if delay > 0 {
		target.Options = append(target.Options, rig.Delayed(func(string) time.Duration { return delay }))
	}
	if target.Coordinator == "" {
		if c.Client, err = rig.Dial(ctx, target.Members[0].Endpoint, target.Options...); err == nil {
			stops.push(c.Close)
		}
		return c, err
	}
	side, err := target.Open(ctx)
	if err != nil {
		return c, err
	}
	stops.push(side.Close)
	c.Client = side.Meta.NewEtcdClient()
	return c, nil
}

// fill lets the other client write the keys numbered(prefix, 0) to numbered(prefix, n-1).
func (s *site) fill(ctx context.Context, prefix string, n, valueSize int, opts ...clientv3.OpOption) error {
	value := load.Value(valueSize)
	return load.Each(ctx, min(n, 128), n, func(ctx context.Context, i int) error {
		return errOf(s.other.Put(ctx, numbered(prefix, i), value, opts...))
	})
}

func numbered(prefix string, i int) string { return fmt.Sprintf("%s%06d", prefix, i) }

var lastName atomic.Int64

// newName returns a key or prefix that nothing has used.
func newName() string { return fmt.Sprintf("/new/%08d/", lastName.Add(1)) }

func errOf[R any](_ R, err error) error { return err }
